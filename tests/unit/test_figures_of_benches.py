"""The benchmarks attribute processor time, instructions and TLS handshakes correctly."""

import contextlib
import ssl
from collections import Counter
from pathlib import Path

import pytest

from tests.bench.benchmarks.direct import Figures, have_equal_curves
from tests.bench.lab.relays import slow_clock
from tests.bench.lab.relays.internet import Handshake, read_server_hello
from tests.bench.lab.relays.process import write_pem
from tests.bench.lab.relays.sampling import Code, Part, classify, compute_shares

PACKAGES = "/src/.venv/lib/python3.11/site-packages"


@pytest.mark.parametrize(
    ("path", "part", "name"),
    [
        ("[kernel.kallsyms]", Part.KERNEL, "kernel"),
        ("/usr/lib/x86_64-linux-gnu/libcrypto.so.3", Part.OPENSSL, "libcrypto"),
        ("/usr/lib/x86_64-linux-gnu/libsqlite3.so.0.8.6", Part.C_LIBRARIES, "libsqlite3"),
        ("/usr/lib/python3.11/lib-dynload/_asyncio.cpython-311.so", Part.C_LIBRARIES, "_asyncio"),
        (f"{PACKAGES}/uvloop/loop.cpython-311.so", Part.C_LIBRARIES, "uvloop"),
        (f"{PACKAGES}/dns/name.py", Part.PYTHON_LIBRARIES, "dns"),
        ("/usr/lib/python3.11/asyncio/tasks.py", Part.PYTHON_LIBRARIES, "asyncio"),
        ("<frozen abc>", Part.PYTHON_LIBRARIES, "abc"),
        ("/src/smtp_edge/core/send/dns/mx.py", Part.OWN, "smtp_edge/core/send"),
        ("<string>", Part.OWN, "<string>"),
        ("/usr/lib/postfix/sbin/smtp", Part.OWN, "smtp"),
        ("/usr/lib/postfix/libpostfix-tls.so", Part.OWN, "libpostfix-tls"),
    ],
)
def test_file_belongs_to_its_part(path: str, part: Part, name: str) -> None:
    assert classify(path) == Code(part, name)


@pytest.mark.parametrize("interpreter", ["/usr/bin/python3.11", "/usr/local/lib/libpython3.13.so.1.0"])
def test_time_of_the_interpreter_is_divided_between_source_files(interpreter: str) -> None:
    binaries = Counter({interpreter: 50, "[kernel.kallsyms]": 50})
    sources = {"/src/router/engine.py": 3, f"{PACKAGES}/dns/name.py": 1, "/usr/lib/python3.11/asyncio/runners.py": 9}
    assert compute_shares(binaries, Counter(sources)) == {
        Code(Part.KERNEL, "kernel"): 0.5,
        Code(Part.OWN, "router"): 0.375,
        Code(Part.PYTHON_LIBRARIES, "dns"): 0.125,
    }


def test_clock_slows_down_without_a_jump(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = slow_clock.Clock()
    monkeypatch.setattr(slow_clock, "monotonic", lambda: 1000.0)
    clock.slow_down()
    assert clock.read() == 1000
    monkeypatch.setattr(slow_clock, "monotonic", lambda: 1100.0)
    clock.slow_down()
    assert clock.read() == 1002


@pytest.mark.parametrize("curve", ["prime256v1", "secp384r1"])
def test_hosts_see_the_curve_and_the_resumption(curve: str, tmp_path: Path) -> None:
    host = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    host.load_cert_chain(write_pem(tmp_path / "mx.pem"))
    relay = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    relay.check_hostname = False
    relay.verify_mode = ssl.CERT_NONE
    relay.set_ecdh_curve(curve)
    session = None
    for is_resumed in (False, True):
        request = ssl.MemoryBIO()
        response = ssl.MemoryBIO()
        client = relay.wrap_bio(response, request, session=session)
        server = host.wrap_bio(request, response, server_side=True)
        take_turns(client, server)
        records = response.read()
        assert read_server_hello(records) == Handshake(curve, is_resumed)
        response.write(records)
        take_turns(client, server, client)
        session = client.session


def take_turns(*sides: ssl.SSLObject) -> None:
    for side in sides:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.read()


@pytest.mark.parametrize(("curve", "is_fair"), [("X25519", True), ("secp384r1", False)])
def test_a_comparison_is_fair_only_with_the_same_curve(curve: str, is_fair: bool) -> None:
    runs = {
        ("usual", "smtpmesh"): [Figures(1, 1, Counter(["X25519"]))],
        ("usual", "Postfix"): [Figures(1, 1, Counter([curve]))],
        ("new", "Postfix"): [Figures(1, 1, Counter())],
    }
    assert have_equal_curves(runs) is is_fair
