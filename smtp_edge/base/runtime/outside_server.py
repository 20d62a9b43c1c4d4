"""Guards the calls to a server that a node depends on, such as a database, a milter or a policy service.

    async with server.call():                   # raises ServerOut
        rows = await server.in_thread(query, key)

    the block                                   the caller gets    the server
    ends                                        its result         is in order
    raises OSError, EOFError or ServerOut       ServerOut          is out
    exceeds the time limit                      ServerOut          is out, and avoided if it has a probe
    raises anything else, as for a bad key      that exception     stays as it was

A client may be able to choose a request on which a healthy server fails or hangs. So a failure says nothing about the
server if another call was answered meanwhile, and the owner can supply a `probe`, a request that no client chooses. The
probe is made at once and then repeated, and the server is out only for as long as the probe fails too. Calls to a
server that is avoided fail at once. One without a probe is never avoided, because a client could bring that about.
"""

import asyncio
import concurrent.futures
import contextlib
import math
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

import structlog

from smtp_edge.base.monitoring.causes import CRITICAL, Cause, Variant
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.unix_sockets import connect_unix
from smtp_edge.config.values.networks import parse_address

log = structlog.get_logger()

Address = tuple[str, int] | str
"""A host with a port, or the path of a Unix socket."""

THREADS_MAX = 4
"""The default for the most threads of one server. Further work waits, within the time limit of its call."""
PROBE_S = 2.0
"""The pause between two probes."""
PROBE_TIMEOUT_S = 5.0
TRIAL_S = 30.0
"""A server that is avoided still gets one call in this time, in case it only ignores the probe."""
PATIENCE_S = 3.0
"""How long calls wait for the first probe, so that one slow request does not make them fail."""
REMEMBERED_S = 300.0
"""An outage is forgotten this long after the last call. That also ends the probes of a server that a reload removed."""
REFUSALS_MIN = 3
"""An outage is critical once it has caused this many refusals of clients in a row."""
CONNECT_S = 5.0
"""The time limit for connecting to each address of a host."""
LINK_TEST_S = CONNECT_S + 1
"""The time limit of `test_link`, in which a second address of the host is tried too."""
SLOW_S = 0.05
on_slow_call: ContextVar[Callable[[], None] | None] = ContextVar("on_slow_call", default=None)
"""Called when a call of this task has taken `SLOW_S`, so that the task can leave its place to other work."""

_problems: WeakKeyDictionary[asyncio.AbstractEventLoop, Problems] = WeakKeyDictionary()
"""Where the outages of each event loop are shown. Tables and sinks are built without a reference to their node."""


class ServerOut(Exception):
    """A server cannot answer now. If this escapes from a sink, the mail waits, and the sink is not blamed."""

    def __init__(self, *arguments: object, server: OutsideServer | None = None) -> None:
        super().__init__(*arguments)
        self.server = server


class OutsideServer:
    """The state of one server. `name` is shown to the operator, and must not contain a secret.

    `probe` makes a harmless request without using `call`, and fails in the same ways as a call. `errors` are further
    exceptions with which a library says that the server has failed. With an `address`, the router tests the link to the
    server of a `deliver` sink, and so knows without mail which nodes reach it.
    """

    def __init__(
        self,
        name: str,
        timeout_s: float,
        *,
        probe: Callable[[], Awaitable[object]] | None = None,
        errors: tuple[type[Exception], ...] = (),
        threads_max: int = THREADS_MAX,
        address: Address | None = None,
    ) -> None:
        self._address = address
        self._has_connected = False
        self.name = name
        self.timeout_s = timeout_s
        self.level = Cause.SERVER_OUT.level
        """The level of an outage in `health`, as long as no client is refused because of it."""
        self._probe = probe
        self.fault = ""
        """Why the server is out, or an empty string. Of several servers, ask those with a fault last."""
        self._threads = asyncio.Semaphore(threads_max)
        self._hangs = False
        """True if the last failure was a timeout. Only such a server is avoided."""
        self._shown = False
        """True while the outage appears in `health`."""
        self._errors: tuple[type[Exception], ...] = (OSError, EOFError, ServerOut, *errors)
        self._answers_count = 0
        self._refusals_count = 0
        self._called_at = -math.inf
        self._out_since = -math.inf
        self._tried_at = -math.inf
        self._probing: asyncio.Task[None] | None = None

    @property
    def is_out(self) -> bool:
        """Whether `health` shows an outage. With a probe, the failures of single requests are none."""
        return self._shown

    @contextlib.asynccontextmanager
    async def call(self, timeout_s: float | None = None) -> AsyncIterator[None]:
        """Guard one exchange with the server, within `timeout_s` or else the server's own limit. Raises ServerOut."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        on_slow = on_slow_call.get()
        timer = loop.call_later(SLOW_S, on_slow) if on_slow else None
        try:
            if self._hangs and self._probing is not None:
                patience_left_s = self._out_since + PATIENCE_S - now
                if patience_left_s > 0:
                    await asyncio.wait([self._probing], timeout=patience_left_s)
            if self._hangs and self._probing is not None and now - self._tried_at < TRIAL_S:
                raise ServerOut(f"{self.name}: {self.fault}", server=self)
            self._tried_at = now
            async with self._judge(timeout_s or self.timeout_s, shows=self._probe is None):
                yield
        finally:
            if timer is not None:
                timer.cancel()
            self.keep_probing()

    async def test_link(self) -> str:
        """Return why no connection can be made, or an empty string. A server that is known to work is left alone."""
        is_known_to_work = (self._has_connected or self._answers_count) and not self.fault
        if self._address is None or is_known_to_work:
            return ""
        try:
            async with asyncio.timeout(LINK_TEST_S):
                (await self.connect(self._address)).close()
        except OSError as error:
            reason = "no connection in time" if isinstance(error, TimeoutError) else describe_error(error)
            return f"{self.name}: {reason}"
        self._has_connected = True
        return ""

    def suspect(self, reason: str) -> None:
        """Record a failure that was noticed outside `call`. It appears in `health` only if the probe fails too."""
        self.fault = reason
        self.keep_probing()

    def keep_probing(self) -> None:
        """Go on probing a server that is out, also while another server gets its calls."""
        self._called_at = asyncio.get_running_loop().time()
        if self.fault and self._probe is not None and self._probing is None:
            self._probing = asyncio.create_task(self._probe_until_answered(self._probe))

    def note_refusal(self) -> None:
        """Record that a client has got a temporary refusal because this server gave no answer."""
        self._refusals_count += 1
        if self._shown:
            self._show()

    async def in_thread[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Run a blocking function in one of this server's threads, which never keep the process from ending.

        If the caller is cancelled, the function keeps its thread until it returns. Shut down its socket to end it.
        """
        await self._threads.acquire()
        work = start_thread(self.name, lambda: function(*arguments))
        work.add_done_callback(self._free_thread)
        return await asyncio.shield(work)

    async def connect(self, address: Address) -> socket.socket:
        """Return a socket that is connected to the first of a host's addresses that answers. Raises OSError."""
        if isinstance(address, str):
            return await connect_unix(address)
        host, port = address
        literal = parse_address(host)
        if literal is not None and literal.version == 4:
            return await _connect(socket.AF_INET, (str(literal), port))
        # The event loop would look up the name in the threads that the queue needs.
        *others, last = await self.in_thread(socket.getaddrinfo, *address, socket.AF_UNSPEC, socket.SOCK_STREAM)
        for family, _, _, _, where in others:
            with contextlib.suppress(OSError):
                async with asyncio.timeout(CONNECT_S):
                    return await _connect(family, where)
        family, _, _, _, where = last
        return await _connect(family, where)

    async def open_stream(
        self, address: Address, limit: int = 2**16
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect, and return streams as `asyncio.open_connection` does. Raises OSError."""
        opener = asyncio.open_unix_connection if isinstance(address, str) else asyncio.open_connection
        return await opener(sock=await self.connect(address), limit=limit)

    def close(self) -> None:
        """Stop probing the server and showing its outage, because it is no longer used."""
        if self._probing is not None:
            self._probing.cancel()
        self._hide()

    @contextlib.asynccontextmanager
    async def _judge(self, timeout_s: float, *, shows: bool) -> AsyncIterator[None]:
        """Limit the time of a call or probe, and record how it ends. With `shows`, a failure appears in `health`."""
        answers_count = self._answers_count
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except self._errors as error:
            hangs = isinstance(error, TimeoutError)
            reason = "no answer in time" if hangs else describe_error(error)
            if answers_count == self._answers_count:  # no other call was answered meanwhile
                if hangs and not self._hangs:
                    self._out_since = self._tried_at = asyncio.get_running_loop().time()
                self.fault = reason
                self._hangs = hangs
                if shows:
                    self._show()
            raise ServerOut(f"{self.name}: {reason}", server=self) from error
        self._answers_count += 1
        self.fault = ""
        self._hangs = False
        self._refusals_count = 0
        if self._shown:
            # Event server.back: A server that was out answers again.
            log.info("server.back", server=self.name)
            self._hide()

    async def _probe_until_answered(self, probe: Callable[[], Awaitable[object]]) -> None:
        """Repeat the probe until the server answers, or until nobody has called it for `REMEMBERED_S`."""
        try:
            while self.fault and asyncio.get_running_loop().time() - self._called_at <= REMEMBERED_S:
                try:
                    async with self._judge(min(self.timeout_s, PROBE_TIMEOUT_S), shows=True):
                        await probe()
                except ServerOut:
                    await asyncio.sleep(PROBE_S)
                except Exception:  # the server has objected to the request, so it answers
                    self.fault = ""
                    self._hangs = False
                    self._refusals_count = 0
            self._hide()
        finally:
            self._probing = None

    def _show(self) -> None:
        """Show the outage in `health`, as critical once it has caused several refusals. A new outage is also logged."""
        if not self._shown:
            # Event server.out: A server that the node asks, such as a database or a filter, has stopped answering.
            log.warning("server.out", server=self.name, reason=self.fault)
        self._shown = True
        if (problems := _problems.get(asyncio.get_running_loop())) is not None:
            text = f"{self.name} is out: {self.fault}"
            level = self.level
            if self._refusals_count >= REFUSALS_MIN:
                text = f"{text}; clients that need it get a temporary refusal"
                level = CRITICAL
            variant = Variant.USUAL if self._answers_count else Variant.NEVER_ANSWERED
            problems.show(Cause.SERVER_OUT, self.name, text, level=level, lasts_s=REMEMBERED_S, variant=variant)

    def _hide(self) -> None:
        if self._shown and (problems := _problems.get(asyncio.get_running_loop())) is not None:
            problems.clear(Cause.SERVER_OUT, self.name)
        self._shown = False

    def _free_thread(self, work: asyncio.Future[Any]) -> None:
        self._threads.release()
        work.exception()  # otherwise asyncio logs the error of a function for which nobody waits any more


def find_server(error: BaseException | None) -> OutsideServer | None:
    """Return the server whose outage has caused an exception, or None."""
    while error is not None and not isinstance(error, ServerOut):
        error = error.__cause__
    return error.server if error is not None else None


def blame_refusal(error: BaseException) -> None:
    """Record that a client is refused because of an exception, if the outage of a server has caused it."""
    if (server := find_server(error)) is not None:
        server.note_refusal()


def show_outages(problems: Problems) -> None:
    """Report the outages of all servers that are called on the running event loop to `problems`."""
    _problems[asyncio.get_running_loop()] = problems


def start_thread[T](name: str, function: Callable[[], T]) -> asyncio.Future[T]:
    """Run a function in a new daemon thread. The threads of an executor would delay the exit of the process."""
    result = concurrent.futures.Future[T]()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError as error:  # no further thread can be started
        result.set_exception(OSError(str(error)))
    return asyncio.wrap_future(result)


async def _connect(family: int, where: Any) -> socket.socket:
    connected = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    connected.setblocking(False)
    try:
        await asyncio.get_running_loop().sock_connect(connected, where)
    except BaseException:
        connected.close()
        raise
    return connected
