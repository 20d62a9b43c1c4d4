"""Reports the finding `client-refused` when a listener turns away a client that may relay.

Such a client is often an application without a queue, so its message is lost, and only the operator can prevent the
next loss. Three things are a warning:

    a refusal by a setting               for `SHOWN_S`
    `RUN_MIN` messages in a row          until a message of the client is accepted, or for `RUN_SHOWN_S`
    a login that `known_logins` reports  until the user logs in, or for `RUN_SHOWN_S`

Any other permanent refusal, such as that of an unknown recipient, is a note. The runs and the logins are saved in the
data folder. Times are Unix seconds.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from gossip.durable_file import replace_file
from smtp_edge.auth.guard import remember
from smtp_edge.base.monitoring.causes import NOTE, WARNING, Cause, Level, Variant
from smtp_edge.base.monitoring.findings import Failure
from smtp_edge.base.monitoring.problems import Problems, tidy_line
from smtp_edge.core.receive.policy.known_logins import KnownLogins, Origin, SavedLogins
from smtp_edge.core.receive.policy.session_lists import LOOKUP_FAILED
from smtp_edge.envelope import Client
from smtp_edge.reply import DRAINED, LOCAL_ERROR, NO_SPACE, Reply

FILE = "clients.json"
SHOWN_S = 600.0
"""The finding ends, and its count begins again, when a client has not been refused for this long."""
RUN_SHOWN_S = 3600.0
"""Replaces `SHOWN_S` while nothing of a client has passed. It ends at all because the client may use another node."""
RUN_MIN = 5
"""So many messages in a row are a warning, whatever has refused them. With fewer, typos cause one."""
CLIENTS_MAX = 10
"""Most clients with each kind of finding. Beyond it, the one that was refused longest ago is dropped."""
RUNS_MAX = 1000
"""Most clients whose refused messages are counted. Beyond it, the one that was refused longest ago is dropped."""
SAVE_S = 5.0
"""The shortest time between two writes. A crash loses at most this much."""
HAVE_OTHER_FINDINGS = frozenset({DRAINED, LOCAL_ERROR, LOOKUP_FAILED, NO_SPACE})
"""The replies of a node that is drained, overloaded or broken."""


class _Run(msgspec.Struct):
    """The messages of a client that were turned away since one was accepted."""

    count: int = 0
    recipients: list[str] = []
    """The refused recipients among the first `RUN_MIN` messages. Mail to one dead address counts once."""
    at_s: float = 0.0
    text: str = ""


class _FailingLogin(msgspec.Struct):
    """The last failed login of a user from an address, while it is shown."""

    user: str
    address: str
    origin: Origin
    at_s: float
    text: str


class _Saved(msgspec.Struct):
    """The content of `FILE`."""

    runs: dict[str, _Run] = {}
    logins: SavedLogins = msgspec.field(default_factory=SavedLogins)
    failing: dict[str, _FailingLogin] = {}


class OwnRefusals:
    """Counts the refusals of each own client or user, and shows them among a node's problems.

    With a `folder`, it continues from the file there, and `run` keeps that up to date.
    """

    def __init__(
        self, problems: Problems | None = None, now: Callable[[], float] = time.time, folder: Path | None = None
    ) -> None:
        self._problems = problems or Problems()
        self._now = now
        self._path = folder and folder / FILE
        self._clients: dict[Level, dict[str, tuple[Counter[str], float]]] = {NOTE: {}, WARNING: {}}
        """For each level and client, the number of refusals by each setting, and the time of the last one."""
        saved = _load(self._path)
        self._runs = saved.runs
        self._logins = KnownLogins(saved.logins)
        self._failing = saved.failing
        """The failing logins, by the keys of their problems."""
        self._changed = asyncio.Event()
        self._writing = asyncio.Lock()
        self.on_accepted: Callable[[Client], None] = lambda _client: None
        """Called with the client of each accepted message."""
        for name in self._list_long_runs()[-CLIENTS_MAX:]:
            self._show_run(name)
        for key in self._failing:
            self._show_login(key)

    def _show_lasting(self, key: str, name: str, text: str, at_s: float, variant: Variant = Variant.USUAL) -> None:
        """Show a warning until `RUN_SHOWN_S` after the last refusal, which was at `at_s`."""
        lasts_s = min(RUN_SHOWN_S, at_s + RUN_SHOWN_S - self._now())
        failures = (Failure(at_s),)
        self._problems.show(
            Cause.CLIENT_REFUSED, name, text, lasts_s=lasts_s, key=key, variant=variant, failures=failures
        )

    # -- messages ------------------------------------------------------------------------------------------------------

    def record(self, client: Client, reply: Reply, *, recipient: str = "", is_counted: bool = False) -> None:
        """Count a refusal, which may be that of one `recipient`. A message `is_counted` after its first refusal."""
        may_be_stranger = not client.user and self._logins.is_shared(client.address, self._now())
        if may_be_stranger or reply in HAVE_OTHER_FINDINGS:
            return
        if reply.setting or reply.permanent:
            self._show_refusal(client, reply)
        if not is_counted:
            self._extend_run(client, reply, recipient)

    def note_accepted(self, client: Client) -> None:
        """End the runs of a client whose message was accepted. Before its login it was known by its address."""
        self.on_accepted(client)
        for name in (client.user, client.address):
            if self._runs.pop(name, None) is not None:
                self._problems.clear(Cause.CLIENT_REFUSED, f"run {name}")
                self._changed.set()

    def _show_refusal(self, client: Client, reply: Reply) -> None:
        level = WARNING if reply.setting else NOTE
        name = client.user or client.address
        now = self._now()
        clients = self._clients[level]
        counts, last = clients.pop(name, (Counter(), now))
        if now - last >= SHOWN_S:
            counts.clear()
        counts[reply.setting or "a sink, a sender limit, a route or bad syntax"] += 1
        clients[name] = counts, now
        if len(clients) > CLIENTS_MAX:
            oldest = next(iter(clients))
            del clients[oldest]
            self._problems.clear(Cause.CLIENT_REFUSED, f"{level} {oldest}")
        times = ", ".join(
            f"{'once' if count == 1 else f'{count} times'} by {cause}" for cause, count in counts.most_common()
        )
        text = _describe(client, times, reply)
        failures = (Failure(now),) if level else ()
        key = f"{level} {name}"
        self._problems.show(Cause.CLIENT_REFUSED, name, text, level=level, lasts_s=SHOWN_S, key=key, failures=failures)

    def _extend_run(self, client: Client, reply: Reply, recipient: str) -> None:
        name = client.user or client.address
        run = self._runs.get(name) or _Run()
        if recipient and run.count < RUN_MIN:
            if recipient in run.recipients:
                return
            run.recipients.append(recipient)
        run.count += 1
        run.at_s = self._now()
        run.text = _describe(client, f"{run.count} times in a row", reply)
        remember(self._runs, name, run, RUNS_MAX)
        self._changed.set()
        if run.count >= RUN_MIN:
            self._problems.clear(Cause.CLIENT_REFUSED, f"{NOTE} {name}")
            self._show_run(name)
            for other in self._list_long_runs()[:-CLIENTS_MAX]:
                self._problems.clear(Cause.CLIENT_REFUSED, f"run {other}")

    def _list_long_runs(self) -> list[str]:
        """Return the clients whose runs are a warning, with the one that was refused last at the end."""
        return [name for name, run in self._runs.items() if run.count >= RUN_MIN]

    def _show_run(self, name: str) -> None:
        run = self._runs[name]
        self._show_lasting(f"run {name}", name, run.text, run.at_s)

    # -- logins --------------------------------------------------------------------------------------------------------

    def note_login(self, name: str, client: Client) -> None:
        """Remember that a client has logged in with a name. That ends the failures which it shows to be over."""
        self._logins.record_success(name, client.user, client.address, self._now())
        self._note_change_of_logins()
        for key, login in list(self._failing.items()):
            if login.user == client.user and (login.origin is Origin.UNCERTAIN or login.address == client.address):
                self._clear_login(key)

    def record_failed_login(self, name: str, password: str, client: Client, reply: Reply) -> None:
        """Count a failed login from outside `allow_networks`, and show it unless it seems to be a stranger's."""
        now = self._now()
        address = client.address
        was_shared = self._logins.is_shared(address, now)
        origin = self._logins.record_failure(name, password, address, now)
        self._note_change_of_logins()
        if not was_shared and self._logins.is_shared(address, now):
            for earlier in [key for key, login in self._failing.items() if login.address == address]:
                self._clear_login(earlier)
        user = self._logins.find_user(name, now)
        key = f"login {address} {user}"
        self._clear_login(key)
        if origin is Origin.STRANGER:
            return
        text = _describe(replace(client, user=user), f"by {reply.setting}", reply)
        self._failing[key] = _FailingLogin(user, address, origin, now, text)
        self._show_login(key)
        if len(self._failing) > CLIENTS_MAX:
            self._clear_login(next(iter(self._failing)))

    def _show_login(self, key: str) -> None:
        login = self._failing[key]
        variant = Variant.MAY_BE_GUESS if login.origin is Origin.UNCERTAIN else Variant.USUAL
        self._show_lasting(key, login.user, login.text, login.at_s, variant)

    def _clear_login(self, key: str) -> None:
        if self._failing.pop(key, None) is not None:
            self._problems.clear(Cause.CLIENT_REFUSED, key)
            self._changed.set()

    def _note_change_of_logins(self) -> None:
        if self._logins.is_unsaved:
            self._logins.is_unsaved = False
            self._changed.set()

    # -- the file ------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Save the changes until cancelled."""
        while True:
            await self._changed.wait()
            await asyncio.shield(self.save())  # a write that is cut off could end after the final one at shutdown
            await asyncio.sleep(SAVE_S)

    async def save(self) -> None:
        """Write the file if anything has changed. A disk that fails has findings of its own."""
        async with self._writing:
            if not self._changed.is_set():
                return
            self._changed.clear()
            if self._path is not None:
                with contextlib.suppress(OSError, UnicodeError):
                    content = msgspec.json.encode(_Saved(self._runs, self._logins.saved, self._failing))
                    await asyncio.to_thread(replace_file, self._path, content, mode=0o600)


def _describe(client: Client, how: str, reply: Reply) -> str:
    who = f"user {client.user} at {client.address}" if client.user else client.address
    return tidy_line(f"{who} was turned away {how}; the last reply, at listener {client.listener}, was: {reply}")


def _load(path: Path | None) -> _Saved:
    """Read the file. If it is missing or damaged, nothing is known."""
    if path is not None:
        with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
            return msgspec.json.decode(path.read_bytes(), type=_Saved)
    return _Saved()
