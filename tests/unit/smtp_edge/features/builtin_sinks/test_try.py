"""`smtpmesh sinks try` with each built-in sink."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smtp_edge.cli import cli
from smtp_edge.sinks.engine.loading import BUILT_IN

NOT_ASKED = "not called before messages are queued; {} handles: {}\n"
TABLES = 'tables={{ parts = {{ key = "id", columns = {{ id = "integer" }} }} }}'
SETTINGS: dict[str, tuple[list[str], str]] = {
    "aliases": (["path=aliases", 'domains=["example.org"]'], "expanded  ann@example.org: bob@example.org\n"),
    "applier": (
        ["database=sqlite:{folder}/x.db", "secret_file=secret", TABLES],
        NOT_ASKED.format("applier", "deliver"),
    ),
    "archive": (["recipient=vault@example.org"], "accepted  ann@example.org\naccepted  vault@example.org\n"),
    "authres": (['dns_servers=["127.0.0.1:{port}"]', "timeout_s=5"], "Authentication-Results: relay.example.org;"),
    "clamav": (["address=127.0.0.1:{port}"], "451 4.3.0 local error in processing\n"),
    "disclaimer": (["text=goodbye"], "accepted  ann@example.org\nchanged"),
    "dkim": (["domain=example.org", "selector=s", "key=key.pem"], "DKIM-Signature: v=1; a=ed25519-sha256;"),
    "etrn": (['allow={{ "192.0.2.0/24" = ["example.org"] }}'], NOT_ASKED.format("etrn", "command")),
    "exec": (['command=["/bin/true"]'], "accepted  ann@example.org\nunchanged\n"),
    "header_checks": (['tables=["regexp:header_checks"]'], "550 5.7.1 dull subject\n"),
    "lists": (['lists={{ "ann@example.org" = {{ owners = ["bob@example.org"], posts = "anyone" }} }}'], "nobody\n"),
    "maildir": (["root={folder}"], "550 5.1.1"),
    "milter": (["address=inet:{port}@127.0.0.1"], "451 4.3.0 local error in processing\n"),
    "mtahooks": (["url=http://127.0.0.1:{port}/"], "451 4.3.0 local error in processing\n"),
    "ratelimit": (["by=client", "messages=1"], "accepted  ann@example.org\nunchanged\n"),
    "recipients": (["path=valid"], "550 5.1.1 no such user\n"),
    "replicate": (
        ["database=sqlite:{folder}/x.db", TABLES, "to=a@b.test", "sender=c@b.test"],
        NOT_ASKED.format("replicate", "outcome"),
    ),
    "restrictions": (['recipient=["reject"]'], "554 5.7.1"),
    "rewrite": (["path=rewrite"], "changed; its header is now:\nFrom: sam@example.org\n"),
    "sql": (["url=sqlite+aiosqlite:///mail.db"], "550 5.1.1 no such mailbox\n"),
    "srs": (["domain=fwd.example.net", "secret_file=secret"], "sender    becomes SRS0="),
    "transport": (['tables=["texthash:transport"]'], "mailbox has moved"),
    "webhook": (["url=https://b.test/", "secret_file=secret"], NOT_ASKED.format("webhook", "deliver")),
    "xclient": (['networks=["192.0.2.1/32"]'], NOT_ASKED.format("xclient", "command")),
}


@pytest.fixture(autouse=True)
def logs_as_before() -> Iterator[None]:
    """The command sets up logs for its process."""
    yield
    structlog.reset_defaults()


def test_each_sink_is_tried() -> None:
    assert set(SETTINGS) == set(BUILT_IN)


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
def test_try_shows_what_becomes_of_a_message(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "key.pem").write_bytes(key)
    (tmp_path / "secret").write_text("x" * 32)
    (tmp_path / "aliases").write_text("ann: bob\n")
    (tmp_path / "valid").write_text("sue@example.org\n")
    (tmp_path / "rewrite").write_text("sue@example.org sam@example.org\n")
    (tmp_path / "header_checks").write_text("/^Subject: x/ REJECT dull subject\n")
    (tmp_path / "transport").write_text("ann@example.org error:mailbox has moved\n")
    (tmp_path / "x.eml").write_text("From: sue@example.org\nSubject: x\n\nhello\n")
    given, shown = SETTINGS[name]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        values = {"port": closed.getsockname()[1], "folder": tmp_path}
        words = [word for item in given for word in ("--with", item.format(**values))]
        options = ["--eml", "x.eml", "--to", "ann@example.org", "--from", "sue@example.org"]
        result = CliRunner().invoke(cli, ["sinks", "try", name, *options, *words])
    lacks_server = name in ("clamav", "milter", "mtahooks")
    assert result.exit_code == int(lacks_server), result.output
    assert shown in result.output
    assert not (tmp_path / "x.db").exists(), "a sink that is not asked is not started"


@pytest.mark.parametrize(
    ("options", "shown"),
    [
        ([], "changed; its header is now:"),
        (["--listener", "inbound"], "the rule of disclaimer does not match: listener inbound, client 192.0.2.1,"),
        (["--client", "198.51.100.1"], "the rule of disclaimer does not match: listener office, client 198.51.100.1,"),
    ],
)
def test_try_uses_the_first_listener_and_names_a_rule_that_does_not_match(
    options: list[str], shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.eml").write_text("From: sue@example.org\nSubject: x\n\nhello\n")
    (tmp_path / "node.toml").write_text(
        'node.name = "a"\n[[route]]\nvia = ["mx"]\n[[listener]]\nname = "office"\n'
        '[[sink]]\nuse = "disclaimer"\nrule = "listener=office; client=192.0.2.0/24"\nwith.text = "bye"'
    )
    result = CliRunner().invoke(cli, ["sinks", "try", "disclaimer", "--eml", "x.eml", *options])
    assert shown in result.output
    assert ("does not match" in result.output) == bool(options)
