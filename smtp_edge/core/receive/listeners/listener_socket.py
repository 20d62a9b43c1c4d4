"""Accepts connections for one listener, does their PROXY and TLS handshakes, and enforces limits and timeouts.

This module accepts connections itself. The event loop's server does not report failed handshakes, cannot read a PROXY
header before them, and with uvloop takes one connection in each turn of the loop, which is slower than many in a row.

Every connection is counted before a byte is read from it. One that exceeds a limit gets 421, or is closed without a
reply where the reply would need a TLS handshake. An own client, which is in `allow_networks` or at an address from
which a user has logged in, waits for its greeting instead (`client_limits`). A waiting connection has no session yet,
and what it sends stays in the kernel.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sized
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import structlog

from smtp_edge.base.runtime.background import BackgroundTasks
from smtp_edge.base.runtime.descriptors import find_client_limit
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.values.endpoints import LOOPBACK, Endpoint
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.listeners.listen_address import ListenerError, demand_free, listen_on
from smtp_edge.core.receive.policy.client_limits import CLIENT_FULL, LISTENER_FULL, ClientEvent, ClientLimits
from smtp_edge.core.receive.session.options import Acceptor, SessionOptions
from smtp_edge.core.receive.session.proxy_protocol import ProxiedClient, ProxyFault, read_proxy
from smtp_edge.core.receive.session.session import SmtpSession
from smtp_edge.core.receive.session.timeouts import compute_check_interval_s
from smtp_edge.envelope import Client
from smtp_edge.reply import DRAINED, Reply

log = structlog.get_logger()

BACKLOG = 4096
"""Connections that the kernel holds until they are accepted. Beyond it the SYN of a client is dropped, and the client
tries again after a second or more. Linux limits it to net.core.somaxconn, 4096 by default."""
BUSY_HANDSHAKE_S = 2.0
"""While `handshakes_max` is reached, the oldest handshake is aborted if it takes longer than this."""
HANDSHAKES_CHECK_S = 0.02
"""While `handshakes_max` is reached, the time between two checks whether another handshake may begin."""
ACCEPT_PAUSE_S = 0.5
"""How long nothing is accepted after an error, such as too many open files."""
ACCEPTS_PER_TURN_MAX = 16
"""Most connections that are accepted in a row before other tasks get to run."""
CHECKS_PER_TURN_MAX = 1000
"""Most sessions whose timeouts are checked in a row before other tasks get to run."""
REFUSALS_LOGGED_S = 1.0
"""Shortest time between two log lines about refused connections; each has the number refused since the last."""
WAITING_MAX = 10_000
"""Most connections of own clients that wait for a session. They also get at most half of the clients' descriptors."""
LOGIN_CHECK_S = 0.25
"""The time between two checks whether a user has logged in from the address of a waiting connection."""
LOGIN_WAIT_S = 20.0
"""How long a connection waits for a first login from its address. Libraries wait 30 s or more for a greeting."""
DRAIN_GRACE_S = 10.0
"""How long open sessions may still begin messages once a drained listener refuses connections. A client that has
connected tries no other address. With a higher value, an idle connection of a pool delays the drain for longer."""
GAVE_UP = Reply(421, "not sent, as the client gave up waiting for its turn", "4.3.2", setting=LISTENER_FULL.setting)
NO_MEMORY = Reply(421, "too much mail is arriving, come later", "4.3.2", setting="limits.buffer_bytes_max")
NO_DESCRIPTORS = Reply(421, "too many open files, come later", "4.3.2", setting="the limit on open files")
MESH = "mesh"
REASONS = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not of this cluster's authority",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate",
}
"""Plain explanations for the log of OpenSSL's reason codes for a failed TLS handshake."""


class TooManyConnections(ConnectionError):
    """Raised to close a new connection that exceeds a connection or handshake limit, before its TLS handshake."""


class Session(Protocol):
    """What a listening socket needs of an SMTP or HTTP session. `SmtpSession` describes the members."""

    options: SessionOptions
    connection: Any

    @property
    def read_buffer(self) -> Sized: ...
    @property
    def owed_since(self) -> float | None: ...
    def check_timeout(self, now: float) -> None: ...
    def close_soon(self) -> None: ...
    def drain(self, draining: bool) -> None: ...
    def abort(self) -> None: ...


@dataclass(slots=True)
class CountedConnection:
    """A connection that counts against its client's limit on open connections until it is closed."""

    key: str
    refusal: Reply | None
    own: bool = False
    closed: bool = False


class ListenerSocket:
    """A listening socket with its sessions. Sessions keep the options that they began with.

    With `reuse_port`, other processes of this user can listen on the same address; the kernel distributes connections.
    """

    def __init__(
        self, settings: ListenerSettings, acceptor: Acceptor, memory: ReceiveMemory, *, reuse_port: bool = False
    ) -> None:
        self.settings = settings
        self.memory = memory
        self._acceptor = acceptor
        self._reuse_port = reuse_port
        self.bound = ""
        """The address on which the socket is bound, as host:port; empty before `bind` is called."""
        self._client_limits = ClientLimits()
        self._sessions: dict[Session, CountedConnection] = {}
        self._socket: socket.socket | None = None
        self._loopback: socket.socket | None = None
        """The second socket of a listener with `loopback`."""
        self._had_loopback = False
        """Whether a drain has closed that socket, so that its end must open it again."""
        self._is_serving = False
        self._grace: asyncio.TimerHandle | None = None
        """Set while a drain refuses connections. The timer ends the sessions that are still open."""
        self._background = BackgroundTasks()
        self._rests: list[asyncio.Task[None]] = []
        self._pending: dict[asyncio.Task[None], SessionOptions] = {}
        """Connections without a session yet, with their options."""
        self._handshakes: dict[asyncio.Task[Any] | None, float] = {}
        """The pending connections that count against `handshakes_max`, oldest first, with the time of their arrival."""
        self._waiting: dict[str, deque[asyncio.Event]] = {}
        """The waiting connections of each own client. Clients take turns, in the order of this dictionary."""
        self._waiting_since: dict[asyncio.Event, float] = {}
        self._awaiting_login_count = 0
        """How many connections wait for a first login from their address."""
        self._drained = False
        """Whether clients get 421."""
        self._refused_count = 0
        self._refused_logged = float("-inf")
        self._descriptors_max = find_client_limit()
        # aiosmtpd warns about bad PROXY headers and cancelled logins without naming the listener; our events suffice.
        logging.getLogger("mail.log").setLevel(logging.ERROR)

    # -- opening and closing -------------------------------------------------------------------------------------------

    def configure(self, options: SessionOptions) -> None:
        """Set the options of new connections."""
        self._client_limits.configure(options.settings, options.limits)
        self.settings = options.settings
        self.session_options = options
        self._wake_next()

    def check_rate(self, event: ClientEvent, address: str) -> Reply | None:
        """Count an event of a client. Return the refusal if there were too many within a minute, else None."""
        return self._client_limits.count(event, address, time.monotonic())

    async def start(self) -> str:
        """Listen, and return the bound host:port. Raises ListenerError."""
        self.bind()
        await self.serve()
        return self.bound

    def bind(self) -> None:
        """Bind the address without accepting connections yet. Raises ListenerError."""
        if self._grace is not None:  # a connection that the kernel took now could only be reset
            if not self._reuse_port:
                demand_free(self.settings.listen)
            self.bound = self.bound or self.settings.listen
            return
        self._socket = self._listen(self.bound or self.settings.listen)
        host, port, *_ = self._socket.getsockname()
        self.bound = str(Endpoint(host, port))

    async def serve(self) -> None:
        """Accept connections, including those that arrived since `bind`."""
        self._is_serving = True
        self._background.start("session timeouts", self._check_sessions)
        self._watch_sockets()

    def update_loopback(self, *, required: bool = False) -> None:
        """Open or close the socket on 127.0.0.1, as the settings say. Raises ListenerError only if it is `required`."""
        if not self.settings.loopback:
            self.close_loopback()
        elif self._socket is not None and self._loopback is None:
            try:
                self._loopback = self._listen(f"{LOOPBACK}:{Endpoint.parse(self.bound).port}")
            except ListenerError as error:
                if required:
                    raise
                # Event listener.no_loopback: A listener with `loopback` takes no mail at 127.0.0.1, usually because
                #   another program has its port there. A reload tries again.
                log.warning("listener.no_loopback", listener=self.settings.name, reason=str(error))
            self._watch_sockets()

    @property
    def bound_on_loopback(self) -> str:
        """The host:port of the socket on 127.0.0.1, or an empty string if that is not open."""
        return "" if self._loopback is None else f"{LOOPBACK}:{Endpoint.parse(self.bound).port}"

    def close_loopback(self) -> None:
        """Give up the address on 127.0.0.1 until `update_loopback` is called."""
        self._close_socket(self._loopback)
        self._loopback = None

    async def pause(self) -> None:
        """Stop accepting until `serve` is called. New connections wait in the kernel's backlog."""
        self._is_serving = False
        for listening in self._sockets:
            asyncio.get_running_loop().remove_reader(listening)
        rests = self._rests
        self._rests = []
        for task in rests:
            task.cancel()
        await self._background.stop()
        await asyncio.gather(*rests, return_exceptions=True)

    async def release(self) -> None:
        """Stop accepting and release the address. `bind` and `serve` take it again."""
        await self.pause()
        for listening in self._sockets:
            listening.close()
        self._socket = None
        self._loopback = None

    async def close(self) -> None:
        """Accept the connections in the kernel's backlog, which would be reset, and then close the listening socket.

        Open sessions continue, and their timeouts are still checked.
        """
        await self.pause()
        self._close_sockets()
        self._background.start("session timeouts", self._check_sessions)

    def drain(self, drained: bool) -> None:
        """Turn new clients away as `when_drained` says, and end sessions after their transactions.

        With False, serve again. That raises ListenerError if an address was taken meanwhile.
        """
        refuses = self.settings.when_drained == "refuse" and self.settings.protocol == "smtp"
        if not drained:
            self._reopen()
            self._drain_sessions(False)
        elif not refuses:
            self._drain_sessions(True)
        elif self._grace is None:
            self._grace = asyncio.get_running_loop().call_later(DRAIN_GRACE_S, self._drain_sessions, True)
            self._had_loopback |= self._loopback is not None
            self._close_sockets()

    def _reopen(self) -> None:
        """Listen again if a drain has closed the sockets. Raises ListenerError."""
        if self._grace is None:
            return
        self._grace.cancel()
        self._grace = None
        if self._is_serving:
            self.bind()
            self.update_loopback(required=self._had_loopback)
            self._had_loopback = False
            self._watch_sockets()

    def _drain_sessions(self, drained: bool) -> None:
        self._drained = drained
        for session in list(self._sessions):
            session.drain(drained)
        self._wake_next()

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give transactions `grace_s` to finish, then close all connections."""
        if self._grace is not None:
            self._grace.cancel()
        await self.release()
        self._background.start("session timeouts", self._check_sessions)
        for caller in list(self._pending):
            caller.cancel()
        for session in list(self._sessions):
            session.close_soon()
        deadline = time.monotonic() + grace_s
        while self._sessions and time.monotonic() < deadline:  # noqa: ASYNC110  (polling is good enough here)
            await asyncio.sleep(0.02)
        for session in list(self._sessions):
            session.abort()
        await self.pause()
        self.memory.unread_bytes.pop(id(self), None)

    @property
    def session_count(self) -> int:
        return len(self._sessions)

    @property
    def present_count(self) -> int:
        """The number of open sessions, plus the connections that are still in their TLS or PROXY handshake."""
        return len(self._sessions) + len(self._pending)

    @property
    def stale_count(self) -> int:
        """The number of sessions and connections that still use the options from before the last reload."""
        current = self.session_options
        stale = sum(session.options is not current for session in self._sessions)
        return stale + sum(options is not current for options in self._pending.values())

    def measure_longest_wait(self, now: float) -> float:
        """Return the longest time for which a client has been waiting for a reply, or for its turn to be greeted."""
        owed = (since for session in self._sessions if (since := session.owed_since) is not None)
        return now - min((*owed, *self._waiting_since.values()), default=now)

    # -- implementation of SessionRegistry -----------------------------------------------------------------------------

    def enter(self, session: Session) -> Reply | None:
        """Register a new session. Return the refusal if the listener is full or drained, else None."""
        connection: CountedConnection = session.connection
        self._sessions[session] = connection
        return DRAINED if self._drained else connection.refusal

    def leave(self, session: Session) -> None:
        """Unregister a session that has ended."""
        connection = self._sessions.pop(session, None)
        if connection is not None:
            self._uncount(connection)

    async def _count(self, accepted: socket.socket, address: str, options: SessionOptions) -> CountedConnection:
        """Count a new connection against the limits, after any wait for its turn."""
        limits = self._client_limits
        own = await self._wait_if_own(accepted, address, options)
        key, refusal = limits.connect(address, time.monotonic(), own=own)
        if self._drained and options.other_session is None:  # an HTTP listener still takes reports, within its limits
            return CountedConnection(key, DRAINED, own)
        memory_limit_applies = not own or "buffer_bytes_max" in options.limits.given
        if refusal is None and memory_limit_applies and self.memory.full:
            refusal = NO_MEMORY
        if refusal is None and accepted.fileno() >= self._descriptors_max:
            refusal = NO_DESCRIPTORS
        if refusal is not None:
            self._log_refused(address, refusal)
        elif options.implicit_tls is not None:
            refusal = limits.count(ClientEvent.HANDSHAKE, address, time.monotonic())
        if own and refusal is not None:
            options.own_refusals.record(Client(address, 0, listener=self.settings.name), refusal)
        return CountedConnection(key, refusal, own)

    async def _wait_if_own(self, accepted: socket.socket, address: str, options: SessionOptions) -> bool:
        """Return True if a connection is of an own client. If the listener is full, it first waits for its turn."""
        limits = self._client_limits
        policy = options.policy
        own = policy.is_known_trusted(address) or options.has_logged_in(address)
        if not own and limits.find_refusal(address):  # tables are asked only if their answer matters
            own = await policy.look_up_trust(address) or await self._await_login(address, options)
        if not own:
            return False
        must_wait = limits.must_wait(limits.compute_key(address))
        if must_wait or "handshakes_max" not in options.limits.given:
            self._handshakes.pop(asyncio.current_task(), None)  # it no longer counts against `handshakes_max`
        if must_wait and len(self._waiting_since) < min(WAITING_MAX, self._descriptors_max // 2):
            await self._wait_for_turn(accepted, address, options)
        return True

    async def _await_login(self, address: str, options: SessionOptions) -> bool:
        """Return True if a user soon logs in from an address that has as many connections as a stranger may have.

        An application's first burst would otherwise be refused while its first connections are still logging in.
        """
        settings = options.settings
        until = time.monotonic() + LOGIN_WAIT_S
        may_wait = options.login is not None and "connections_per_client_max" not in settings.given
        if not may_wait or self._awaiting_login_count >= settings.connections_max:
            return False
        self._handshakes.pop(asyncio.current_task(), None)
        self._awaiting_login_count += 1
        try:
            while not options.has_logged_in(address):
                is_crowded = self._client_limits.find_refusal(address) is CLIENT_FULL
                if self._drained or not is_crowded or time.monotonic() >= until:
                    self._handshakes[asyncio.current_task()] = time.monotonic()
                    return False
                await asyncio.sleep(LOGIN_CHECK_S)
            return True
        finally:
            self._awaiting_login_count -= 1

    async def _wait_for_turn(self, accepted: socket.socket, address: str, options: SessionOptions) -> None:
        """Wait until an own client may have another connection, but no longer than `idle_timeout_s`."""
        key = self._client_limits.compute_key(address)
        waiters = self._waiting.setdefault(key, deque())
        turn = asyncio.Event()
        waiters.append(turn)
        self._waiting_since[turn] = time.monotonic()
        try:
            async with asyncio.timeout(options.settings.idle_timeout_s):
                while self._client_limits.must_wait(key) and not self._drained:
                    await turn.wait()
                    turn.clear()
        except TimeoutError:
            return
        finally:
            del self._waiting_since[turn]
            waiters.remove(turn)
            del self._waiting[key]
            if waiters:
                self._waiting[key] = waiters
            asyncio.get_running_loop().call_soon(self._wake_next)  # by then this connection is counted
        with contextlib.suppress(BlockingIOError):
            if not accepted.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):  # the client has given up
                options.own_refusals.record(Client(address, 0, listener=self.settings.name), GAVE_UP)

    def _wake_next(self) -> None:
        """Give a free connection to the next waiting client. That one calls this again, in case more are free."""
        limits = self._client_limits
        for key, waiters in self._waiting.items():
            if self._drained or not limits.must_wait(key):
                if waiters:
                    waiters[0].set()
                return

    def _uncount(self, connection: CountedConnection) -> None:
        """Remove a closed connection from the counts. Further calls do nothing."""
        if not connection.closed:
            connection.closed = True
            self._client_limits.disconnect(connection.key, own=connection.own)
            if connection.own:
                self._wake_next()

    def _log_refused(self, address: str, refusal: Reply) -> None:
        """Count a refused connection, and log it unless another one was logged within `REFUSALS_LOGGED_S`."""
        now = time.monotonic()
        self._refused_count += 1
        if now - self._refused_logged >= REFUSALS_LOGGED_S:
            connections = self._client_limits.open_count
            # Event listener.full: Connections were refused because a limit on open sessions is reached.
            log.warning("listener.full", listener=self.settings.name, client=address, connections=connections,
                        refused=self._refused_count, reply=str(refusal))  # fmt: skip
            self._refused_count = 0
            self._refused_logged = now

    # -- accepting -----------------------------------------------------------------------------------------------------

    @property
    def _sockets(self) -> list[socket.socket]:
        return [listening for listening in (self._socket, self._loopback) if listening is not None]

    def _listen(self, address: str) -> socket.socket:
        listening = listen_on(address, backlog=BACKLOG, reuse_port=self._reuse_port)
        listening.setblocking(False)
        return listening

    def _watch_sockets(self) -> None:
        for listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _close_sockets(self) -> None:
        self.close_loopback()
        self._close_socket(self._socket)
        self._socket = None

    def _close_socket(self, listening: socket.socket | None) -> None:
        """Close a listening socket, after accepting the connections in its backlog, which would be reset."""
        if listening is None:
            return
        asyncio.get_running_loop().remove_reader(listening)
        with listening, contextlib.suppress(OSError):  # the backlog is empty
            for _ in range(BACKLOG):
                accepted, address = listening.accept()
                self._admit(accepted, address[0])

    def _accept(self, listening: socket.socket) -> None:
        """Accept the connections that are waiting, up to `ACCEPTS_PER_TURN_MAX`."""
        options = self.session_options
        for _ in range(ACCEPTS_PER_TURN_MAX):
            if options.has_handshake and len(self._handshakes) >= options.limits.handshakes_max:
                self._rest(listening, self._await_handshake_slot)
                break
            try:
                accepted, address = listening.accept()
            except BlockingIOError, ConnectionAbortedError:
                break
            except OSError as error:  # for example too many open files, until sessions end
                # Event listener.accept_failed: The listener cannot accept connections and pauses, for example because
                #   too many files are open.
                log.error("listener.accept_failed", listener=self.settings.name, reason=str(error))
                self._rest(listening, partial(asyncio.sleep, ACCEPT_PAUSE_S))
                break
            self._admit(accepted, address[0])

    def _rest(self, listening: socket.socket, wait: Callable[[], Awaitable[None]]) -> None:
        """Accept nothing until `wait` returns."""

        async def rest() -> None:
            await wait()
            self._watch_sockets()

        asyncio.get_running_loop().remove_reader(listening)
        self._rests = [*(task for task in self._rests if not task.done()), asyncio.create_task(rest())]

    def _admit(self, accepted: socket.socket, address: str) -> None:
        """Start the task that takes a new connection through its handshakes to its session."""
        task = asyncio.get_running_loop().create_task(self._receive(accepted, address, self.session_options))
        self._pending[task] = self.session_options
        self._handshakes[task] = time.monotonic()
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[None]) -> None:
        del self._pending[task]
        self._handshakes.pop(task, None)

    async def _await_handshake_slot(self) -> None:
        """Wait until another handshake may begin, and abort slow ones meanwhile, so that they cannot block the rest."""
        while len(self._handshakes) >= self.session_options.limits.handshakes_max:
            oldest, accepted_at = next(iter(self._handshakes.items()))
            if oldest and time.monotonic() - accepted_at >= BUSY_HANDSHAKE_S:
                oldest.cancel()
            await asyncio.sleep(HANDSHAKES_CHECK_S)

    async def _receive(self, accepted: socket.socket, address: str, options: SessionOptions) -> None:
        """Read the PROXY header, count the connection, do the TLS handshake and begin the session."""
        connection: CountedConnection | None = None
        try:
            proxied = await self._read_proxy(accepted, options) if options.proxies.hold(address) else None
            client = proxied.address if proxied is not None else address
            connection = await self._count(accepted, client, options)
            refusal = connection.refusal
            if options.implicit_tls is not None and refusal is not None:
                raise TooManyConnections(refusal.text)
            await self._begin(accepted, client, options, proxied, connection)
        except (OSError, ssl.SSLError, ProxyFault, TimeoutError, asyncio.CancelledError) as error:
            accepted.close()
            if connection is not None:
                self._uncount(connection)
            if options.has_handshake:
                self._log_failed(address, error)

    async def _begin(
        self,
        accepted: socket.socket,
        client: str,
        options: SessionOptions,
        proxied: ProxiedClient | None,
        connection: CountedConnection,
    ) -> None:
        """Give a connection its SMTP or HTTP session, after the handshake if the listener has implicit TLS."""
        loop = asyncio.get_running_loop()

        def build() -> asyncio.Protocol:
            kind: Callable[..., Any] = options.other_session or SmtpSession
            session: asyncio.Protocol = kind(
                options, self._acceptor, self, loop=loop, proxied=proxied, connection=connection
            )
            return session

        tls = options.choose_tls(options.implicit_tls, client)
        if tls is None:
            await loop.connect_accepted_socket(build, accepted)
        else:
            timeout_s = options.choose_rules(own=connection.own).limits.handshake_timeout_s
            await loop.connect_accepted_socket(build, accepted, ssl=tls, ssl_handshake_timeout=timeout_s)

    async def _read_proxy(self, accepted: socket.socket, options: SessionOptions) -> ProxiedClient | None:
        """Return the client that a load balancer names, or None if it names none. Raises ProxyFault or OSError."""
        accepted.setblocking(False)
        try:
            async with asyncio.timeout(options.limits.proxy_timeout_s):
                return await read_proxy(partial(asyncio.get_running_loop().sock_recv, accepted))
        except TimeoutError:
            raise ProxyFault("no PROXY header in time") from None

    def _log_failed(self, address: str, error: BaseException) -> None:
        """Log why a PROXY or TLS handshake has failed. Connections above a limit have been logged already."""
        if isinstance(error, TooManyConnections):
            return
        if isinstance(error, ProxyFault):
            # Event proxy.refused: A load balancer's connection did not begin with a valid PROXY header.
            log.warning("proxy.refused", client=address, listener=self.settings.name, reason=str(error))
            return
        reason = getattr(error, "reason", None) or str(error)
        event = "mesh.peer_refused" if self.settings.name == MESH else "tls.failed"
        write = log.warning if reason else log.debug  # port scanners and load balancers hang up all the time
        words = REASONS.get(reason, reason) or "hung up, or too slow"
        write(event, client=address, listener=self.settings.name, reason=words)

    # -- periodic checks -----------------------------------------------------------------------------------------------

    async def _check_sessions(self) -> None:
        """Check the timeouts of all sessions, and measure how much received data is unread."""
        while True:
            await asyncio.sleep(compute_check_interval_s(self.settings, self.session_options.limits))
            unread = 0
            for number, session in enumerate(list(self._sessions)):
                session.check_timeout(time.monotonic())
                unread += len(session.read_buffer)
                if number % CHECKS_PER_TURN_MAX == CHECKS_PER_TURN_MAX - 1:
                    await asyncio.sleep(0)
            self.memory.unread_bytes[id(self)] = unread
