"""What a queue promises, as a dictionary of the deliveries that have not ended. Times are minutes."""

from collections.abc import Callable
from dataclasses import dataclass, replace

Key = tuple[str, int]


@dataclass(frozen=True)
class Delivery:
    sender: str
    content: bytes
    constants: object
    """All else that never changes, such as the envelope and the time of expiry."""
    route: str
    recipients: tuple[str, ...]
    token: str
    """The name by which a peer recognises a repeat."""
    tags: tuple[str, ...] = ()
    holds: tuple[str, ...] = ()
    is_claimed: bool = False
    wait: int = 0
    """The time until the next attempt."""
    attempts: int = 0
    doubt: str = ""
    """The next hop that may have the message."""
    was_warned: bool = False


class QueueModel(dict[Key, Delivery]):
    def __init__(self) -> None:
        self.stopped: list[str] = []
        self._highest: dict[str, int] = {}

    def add(self, queue_id: str, delivery: Delivery) -> None:
        self._highest[queue_id] = self._highest.get(queue_id, -1) + 1
        self[queue_id, self._highest[queue_id]] = delivery

    def change(self, key: Key, **fields: object) -> None:
        self[key] = replace(self[key], **fields)

    def list_free(self) -> list[Key]:
        return [key for key, it in self.items() if not it.holds and not it.is_claimed]

    def pass_time(self, minutes: int) -> None:
        for key, it in self.items():
            self.change(key, wait=max(0, it.wait - minutes))

    def restart(self) -> None:
        for key in self:
            self.change(key, is_claimed=False)

    def split(self, key: Key, parts: dict[str, tuple[str, ...]]) -> None:
        """Give the recipients new routes. A next hop would recognise only a delivery that has stayed whole."""
        whole = replace(self[key], is_claimed=False, wait=0, doubt=self[key].doubt if len(parts) == 1 else "")
        self[key], *others = (
            replace(whole, route=route, tags=(route,), recipients=to, token=f"{key} {route}")
            for route, to in parts.items()
        )
        for other in others:
            self.add(key[0], other)

    def split_off(self, key: Key, selected: tuple[str, ...], tokens: Callable[[Key], str]) -> None:
        """Give the recipients that are not selected a delivery of their own, which is the same in all else."""
        whole = self[key]
        others = tuple(to for to in whole.recipients if to not in selected)
        new_key = key[0], self._highest[key[0]] + 1
        self.change(key, recipients=selected, token=tokens(key))
        self.add(key[0], replace(whole, recipients=others, token=tokens(new_key)))

    def order(self, key: Key, action: str, holder: str, route: str, named: str = "") -> None:
        it = self[key]
        if it.is_claimed:
            return
        if action in ("remove", "bounce"):
            del self[key]
        elif action == "retry":
            self.change(key, wait=0)
        elif action == "move":
            self.change(key, wait=0, route=route, tags=(route,))
        elif action == "hold" and holder not in it.holds:
            self.change(key, wait=0, holds=(*it.holds, holder))
        elif action == "release" and it.holds:
            self.change(key, holds=self._release(it, holder, named))

    def fits(self, key: Key, action: str, holder: str, named: str) -> bool:
        """Return True if an order other than a retry changes a delivery that is not being attempted."""
        it = self[key]
        if action == "release":
            return bool(it.holds) and self._release(it, holder, named) != it.holds
        return action != "hold" or holder not in it.holds

    def _release(self, it: Delivery, holder: str, named: str) -> tuple[str, ...]:
        """Each holder ends its own hold. The operator ends the named or latest one, unless the sender is stopped."""
        if holder == "operator" and it.sender not in self.stopped:
            return tuple(hold for hold in it.holds if hold != (named or it.holds[-1]))
        if holder == "operator" and named:
            return it.holds
        if holder not in it.holds:
            return it.holds
        left = tuple(hold for hold in it.holds if hold != holder)
        stop = f"stop {it.sender}"
        return (*left, stop) if it.sender in self.stopped and stop not in left else left
