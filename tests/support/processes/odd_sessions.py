"""Sends generated odd sessions of a trusted device to a real Postfix and to a node, and compares what arrives.

Both relays pass their mail to a server that records it. A session is put together from one choice of each table. A
choice with which the relays differ on purpose names its row in `odd_sessions.md`, and the aspects that may differ.
"""

import contextlib
import random
import re
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.scene import wait_until
from tests.support.servers.postfix import Postfix

TIMEOUT_S = 120
LISTENER = """\
[[listener]]
name = "devices"
listen = "127.0.0.1:{port}"
allow_networks = ["127.0.0.0/8"]
syntax = "lenient"
pipelining = "lenient"
bare_newlines = "normalise"
add_missing_headers = true
origin_domain = "relay.test"
"""


class Odd(NamedTuple):
    """A choice with which the relays differ. `row` begins a row of the manual's table."""

    text: bytes
    row: str
    aspects: str


Choice = bytes | Odd
GREETINGS: Sequence[Choice] = (
    *(b"EHLO device.test", b"HELO device", b"", b"ehlo  printer 3", b"HELO\tups_1", b" EHLO [127.0.0.1] "),
    *(b"HELO B\xfcro", b"EHLO a|RSET", b"HELO a|EHLO b|NOOP", b"EHLO", b"HELO x|MAIL FROM:<x@example.org>|RSET"),
)
VERBS: Sequence[Choice] = (b"%b %b:", b"%b %b: ", b"%b  %b:", b"%b\t%b:\t", b" %b %b:")
PATHS: Sequence[Choice] = (
    *(b"<L@D>", b"L@D", b"<<L@D>>", b"< L@D >", b"<Front Desk <L@D>>", b'<"Shop, Orders" <L@D>>', b'"Desk"<L@D>'),
    *(b"<L@D (Front Desk)>", b"<(a (b) c)L@D>", b"<L @ D>", b"<L@D.>", b"<L.@D>", b"<.a..L@D>", b'<"L"@D>'),
    *(b'<"a L"@D>', b'<"a"."L"@D>', b"<a\\ L@D>", b"<@hop.test,@two.test:L@D>", b"<L@D;>", b"<L@D,>", b"<L@D>;"),
    *(b"<team: L@D;>", b"<L>", b"L", b"<Desk <L>>", b"<J\xc3\xb6rg <L@D>>", b"<L@D <L@D>>"),
    *(b'<"L@D">', b"<L+tag=1@D>", b"<o'L@D>", b"<L@web1>", b"<L@[192.0.2.7]>", b"<mailto:L@D>", b"<a@b.test@L.test>"),
    *(b"<\xc3\xa4L@D>", b"<Desk<L@D>>", b"<a . L@D>", b"<L@D", b"L@D>", b'<"L@D>', b"<L@D, x@D>", b"<a L@D>", b"<L@>"),
    *(b"<L@a..test>", b"<'L@D'>", b"<Shop, Orders <L@D>>", b"<L@D>x", b"Desk <L@D>", b"<>", b"<Desk <>>", b""),
    *(b"<\xe4L@D>", b"<L@D>>", b"<,L@D>", b"<L(a)@(b)D>", b"<L@D(>", b"<L@[192.0.2]>", b"<a@b!L@D>"),
    Odd(b"<J\xf6rg <L@D>>", "a display name that is neither ASCII nor UTF-8", "delivery"),
)
MAIL_PARAMETERS: Sequence[Choice] = (
    *(
        b"",
        b" SIZE=300",
        b" size=300  body=8bitmime ",
        b"\tBODY=7BIT",
        b" RET=HDRS ENVID=a1",
        b" SIZE=x",
        b" COLOUR=red",
    ),
    Odd(b" SIZE=300 SIZE=300", "a parameter that is given twice", "delivery"),
)
FIELDS: Sequence[Choice] = (
    *(b"From: a@example.org", b"From: root (Cron Daemon)", b"To: ann@example.net,\n\tbob", b"Subject: toner is low"),
    *(b"Date: Mon, 2 Mar 2026 08:30:00 +0000", b"Message-Id: <1@device>", b"Bcc: eve@example.net", b"X-Empty:"),
    *(b"Subject : blank", b"X-Form: one\rBcc: two", b"X-Name: B\xc3\xbcro", b"X-Long: a\n b\n\tc", b"cc:ops"),
    Odd(b"Message-ID: <>", "an empty Message-ID", "header"),
    Odd(b"Return-Path: <a@example.org>", "Return-Path and Content-Length", "header"),
    Odd(b"Resent-To: ann@example.net", "Resent- fields", "header"),
)
STARTS: Sequence[Choice] = (
    b"",
    Odd(b"From root Mon Mar  2 08:30:00 2026\n", "a first line that begins with `From `", "header body"),
    Odd(b"\xef\xbb\xbf", "a byte-order mark before the header", "header body"),
    Odd(b"X-A: b\nbroken\nBcc: eve@example.net\n", "a line that is not a field, above Bcc", "delivery"),
    Odd(b"X-A: b\rX-C: d\r\rtext\r", "a header whose lines end in CR alone", "delivery"),
)
LINES: Sequence[Choice] = (
    *(b"The power has failed.", b"Backup of web1 failed: disk full", b"   3 jobs", b"", b"..", b"..profile", b".x"),
    *(b"a=3Db=", b"caf\xc3\xa9", b"trailing  ", b"x" * 900, b"\tTo: nobody", b"QUIT"),
    Odd(b"50%\r100%", "a CR within a line of the body", "body"),
)
LINE_ENDS = (b"\r\n", b"\n", b"\r\r\n")
FINAL_DOTS: Sequence[Choice] = (b"", Odd(b"\n.\n", "a final dot without CRLF on both sides", "delivery"))
CONTINUED = Odd(b"", "an address field that is not a list of addresses", "header")
_CONTINUED = re.compile(rb"(?m)^(?:From:.*|\tbob|cc:.*)\n(?:   3|\tTo)")
"""Matches indented text that follows an address field, and so becomes a part of it."""
_NUMBER = re.compile(rb"user(\d+)")
_OWN = re.compile(rb"(?i)received:|date:(?! Mon, 2 Mar)|message-id: <[^>]{12}")


@dataclass(frozen=True, slots=True)
class Session:
    """The commands and the mail data of one connection, and the choices with which the relays may differ."""

    number: int
    commands: Sequence[bytes]
    data: bytes
    odd: Sequence[Odd]


def generate(seed: int, number: int) -> Session:
    """Build a session. Its recipients contain its number. Of the tables, at most one choice is an `Odd` one."""
    rng, odd = random.Random(f"{seed}/{number}"), list[Odd]()

    def choose(table: Sequence[Choice], plain: float = 0.0) -> bytes:
        choice = table[0] if rng.random() < plain else rng.choice(table)
        if isinstance(choice, bytes):
            return choice
        if odd or rng.random() < 0.5:
            return choose(table, 1)
        odd.append(choice)
        return choice.text

    def address(verb: bytes, keyword: bytes, local: bytes) -> bytes:
        path = re.sub(rb"L|D(?![a-z])", lambda at: local if at[0] == b"L" else b"example.net", choose(PATHS, 0.3))
        return choose(VERBS, 0.5) % ((verb, keyword) if rng.random() < 0.8 else (verb.lower(), keyword.title())) + path

    end = rng.choices(LINE_ENDS, (7, 2, 1))[0]
    commands = [*filter(None, choose(GREETINGS).split(b"|"))]
    commands.append(address(b"MAIL", b"FROM", b"scan") + choose(MAIL_PARAMETERS, 0.6))
    commands += [address(b"RCPT", b"TO", b"user%d%c" % (number, letter)) for letter in b"ab"[: rng.randint(1, 2)]]
    commands.append(rng.choice((b"DATA", b"data", b"DATA ")))
    lines = [*dict.fromkeys(choose(FIELDS) for _ in range(rng.randint(0, 5))), *[b""] * (rng.random() < 0.7)]
    lines += [choose(LINES) for _ in range(rng.randint(0, 4))]
    text = choose(STARTS, 0.8) + b"\n".join(lines) + b"\nend"
    if _CONTINUED.search(text):
        odd.append(CONTINUED)
    ends = rng.choice(([end], [end], [rng.choice(LINE_ENDS)], LINE_ENDS))
    data = re.sub(b"\n", lambda _: rng.choice(ends), text) + (choose(FINAL_DOTS, 0.9) or end + b"." + end)
    return Session(number, [command + end for command in commands], data, odd)


def play(session: Session, port: int) -> bool:
    """Send a session, whatever the replies are, and return True if its message is accepted."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection, connection.makefile("rb") as replies:

        def say(text: bytes) -> bytes:
            connection.sendall(text)
            while (line := replies.readline())[3:4] == b"-":
                pass
            return line[:3]

        if [say(command) for command in (b"", *session.commands)][-1] != b"354":
            return False
        connection.sendall(session.data)
        connection.shutdown(socket.SHUT_WR)  # a relay that has not seen the end of the data must not wait for it
        return replies.readline().startswith(b"250")


class Mail(NamedTuple):
    """What has arrived of a session, without the fields that each relay writes in its own way."""

    sender: bytes
    recipients: list[bytes]
    header: list[bytes]
    body: bytes


def _unquote(address: bytes) -> bytes:
    return re.sub(rb'\\(.)|"', rb"\1", address)


def _summarise(sender: bytes, recipients: list[bytes], content: bytes) -> Mail:
    header, _, body = content.partition(b"\r\n\r\n")
    fields = []
    for field in re.split(rb"\r\n(?![ \t])", header):
        name, _, value = field.partition(b":")
        own = _OWN.match(field)
        fields.append(name.strip().lower() + b":" + (b"" if own else _unquote(b" ".join(value.split()))))
    kept = [re.sub(rb"(?<=^from:MAILER-DAEMON)@.*", b"", field) for field in sorted(fields) if field != b"received:"]
    return Mail(_unquote(sender), sorted(map(_unquote, recipients)), kept, body)


@contextlib.contextmanager
def record() -> Iterator[tuple[int, dict[int, Mail]]]:
    """Run a next hop, and yield its port and the mail that it gets, by the number of the session."""
    arrived: dict[int, Mail] = {}
    lock = threading.Lock()

    class NextHop(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(ConnectionError):
                self.talk()

        def talk(self) -> None:
            paths: list[bytes] = []
            self.wfile.write(b"220 hop.test\r\n")
            for line in self.rfile:
                verb, reply = line[:4].upper(), b"250 ok"
                if verb == b"EHLO":
                    reply = b"250-hop.test\r\n250-8BITMIME\r\n250 SMTPUTF8"
                elif verb in (b"MAIL", b"RCPT"):
                    paths = [*paths * (verb == b"RCPT"), line[line.index(b"<") + 1 : line.rindex(b">")]]
                elif verb == b"DATA":
                    self.wfile.write(b"354 go on\r\n")
                    lines = iter(lambda: self.rfile.readline() or b".\r\n", b".\r\n")
                    self.keep(_summarise(paths[0], paths[1:], b"".join(each.removeprefix(b".") for each in lines)))
                self.wfile.write((b"221 bye" if verb == b"QUIT" else reply) + b"\r\n")

        def keep(self, mail: Mail) -> None:
            if found := _NUMBER.search(mail.recipients[0]):  # other mail is a bounce
                with lock:
                    earlier = arrived[int(found[1])].recipients if int(found[1]) in arrived else []
                    arrived[int(found[1])] = mail._replace(recipients=sorted(earlier + mail.recipients))

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), NextHop) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1], arrived
        finally:
            server.shutdown()


class Outcome(NamedTuple):
    """A session, and what each relay has delivered of it."""

    session: Session
    postfix: Mail | None
    node: Mail | None

    @property
    def differences(self) -> set[str]:
        """The aspects in which the relays differ."""
        if self.postfix is None or self.node is None:
            return {"delivery"} if self.postfix or self.node else set()
        aspects = ("delivery", "delivery", "header", "body")
        return {aspect for aspect, one, other in zip(aspects, self.postfix, self.node, strict=True) if one != other}

    @property
    def is_fault(self) -> bool:
        """True if the relays differ in a way that the manual does not list."""
        return bool(self.differences - {aspect for odd in self.session.odd for aspect in odd.aspects.split()})


def compare(folder: Path, seed: int, count: int) -> list[Outcome]:
    """Send the same sessions to both relays, and wait until they have delivered what they accepted."""
    sessions, port = [generate(seed, number) for number in range(count)], find_port(set())
    with contextlib.ExitStack() as stack:
        (their_hop, theirs), (our_hop, ours) = stack.enter_context(record()), stack.enter_context(record())
        more = "smtpd_peername_lookup = no\n"
        postfix = stack.enter_context(Postfix(folder / "p", hostname="relay.test", relay_port=their_hop, more=more))
        settings = LISTENER.format(port=port)
        cluster = Cluster(folder / "c", relays=("A",), hosts=(), external={"hop": our_hop}, settings=settings)
        stack.enter_context(cluster).start()
        for session in sessions:
            play(session, postfix.port)
        accepted = {session.number for session in sessions if play(session, port)}
        wait_until(lambda: not postfix.queued_count(), TIMEOUT_S, "an empty queue in Postfix")
        wait_until(lambda: accepted <= ours.keys(), TIMEOUT_S, "all mail that the node has accepted")
    return [Outcome(session, theirs.get(session.number), ours.get(session.number)) for session in sessions]
