"""What the limits of accounts, senders and clients allow, computed from the list of all that has happened."""

from dataclasses import dataclass, field
from typing import NamedTuple


class Mail(NamedTuple):
    recipients: int
    user: str = ""
    sender: str = ""
    at: float = 0.0
    listener: str = "smtp"

    @property
    def domain(self) -> str:
        return self.sender[self.sender.index("@") :]


class Quota(NamedTuple):
    most: int
    unit: str
    period_s: int

    def __str__(self) -> str:
        return f"{self.most} {self.unit}/{self.period_s} seconds"

    def weigh(self, mails: list[Mail]) -> int:
        return sum(mail.recipients for mail in mails) if self.unit == "recipients" else len(mails)

    def find_room(self, mails: list[Mail], at: float, margin_s: float = 0.0) -> int:
        """What is left at a time, if the period is taken to be longer by a margin? It is negative after an excess."""
        return self.most - self.weigh([mail for mail in mails if at - self.period_s - margin_s < mail.at <= at])


class SenderLimit(NamedTuple):
    quota: Quota
    by: str
    action: str
    only: list[str]
    but: list[str]
    listeners: list[str]

    def is_exceeded(self, passed: list[Mail], mail: Mail) -> bool:
        if self.listeners and mail.listener not in self.listeners:
            return False
        name = getattr(mail, self.by)
        if not name or name in self.but or (self.only and name not in self.only):
            return False
        return self.quota.weigh([it for it in (*passed, mail) if getattr(it, self.by) == name]) > self.quota.most


def judge_sender(limits: list[SenderLimit], passed: list[Mail], mail: Mail) -> str:
    actions = {limit.action for limit in limits if limit.is_exceeded(passed, mail)}
    return next((action for action in ("refuse", "hold", "defer") if action in actions), "pass")


@dataclass
class Logins:
    """The limits on wrong passwords within a moment, which spare a user at an address that it has used before."""

    per_client: int
    per_user: int
    known: set[tuple[str, str]] = field(default_factory=set)
    wrong: dict[tuple[str, str, str], bool] = field(default_factory=dict)
    """For each user, client and wrong password, whether the user was known at that client by then."""

    def log_in(self, user: str, client: str, password: str) -> int:
        failures = [(who, where, was_known) for (who, where, _), was_known in self.wrong.items()]
        is_blocked = 0 < self.per_client <= sum(where == client for _, where, _ in failures)
        if (user, client) in self.known:
            is_blocked &= failures.count((user, client, True)) >= 2
        else:
            is_blocked |= 0 < self.per_user <= sum(who == user and not was_known for who, _, was_known in failures)
        if is_blocked:
            return 454
        if password == "right":
            self.known.add((user, client))
            return 235
        self.wrong.setdefault((user, client, password), (user, client) in self.known)
        return 535
