"""No client logs in at another machine without verified TLS, unless its settings make another choice.

The list of clients comes from the code. A new one fails here until it has an example.
"""

import inspect
import re
import typing
from pathlib import Path
from pkgutil import resolve_name

import pytest
from msgspec import structs

from smtp_edge.base.runtime.postgres_trust import lacks_mode
from smtp_edge.config.files.named_files import DATABASE_TYPES
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.providers import API_PRESETS, PROVIDERS
from smtp_edge.config.settings import Settings
from smtp_edge.setup.preflight import find_problems
from smtp_edge.sinks.api import Tables
from smtp_edge.sinks.engine.loading import BUILT_IN

SECRET = re.compile(r"password|secret|auth_file|^url$|^database$")
"""Matches the name of a setting that belongs to a login, or to a server that gets mail."""
LOGIN = 'user = "sue"\npassword_file = "secret"\n'
HOST = '[[route]]\nvia = ["a"]\n[[smart_host]]\nname = "a"\n'
TABLES = 'tables.t = { key = "i", columns.i = "text" }, secret_file = "secret"'
STOCK = 'database = "postgresql://u@db.example/stock'
REFUSED = {
    "smart_host": (f'{HOST}protocol = "mailgun"\nurl = "http://a.example"', "must begin with https"),
    "oauth": ('[[oauth]]\nname = "o"\ntoken_url = "http://a.example"', "must begin with https"),
    "queue": ('[queue]\nstore = "postgresql://u@db.example/mail"', "add ?sslmode=verify-full"),
    "events": ('[events]\nurl = "http://a.example"\nsecret_file = "secret"', "http is for loopback only"),
    "applier": (f'{STOCK}", {TABLES}', "add ?sslmode=verify-full"),
    "replicate": (f'{STOCK}", {TABLES}, to = "a@b.test", sender = "c@b.test"', "add ?sslmode=verify-full"),
    "sql": ('url = "postgresql+asyncpg://u@db.example/mail"', "add ?sslmode=verify-full"),
    "webhook": ('url = "http://a.example", secret_file = "secret"', "http is for loopback only"),
    "mtahooks": ('url = "http://a.example"', "http is for loopback only"),
}
"""For each section and sink, settings without TLS, and a part of their refusal."""
ALWAYS_VERIFIED = {"canary"}
"""`imap://` begins with STARTTLS, and has no setting that skips the check."""
NO_CLIENTS = {"cluster", "console", "listener", "feedback_webhook", "srs", "sqlite"}
"""These only check secrets, or have no server."""
SQL = "dbname = mail\nquery = SELECT '%s'\n"
CF_FILES = [
    ("pgsql", f"{SQL}hosts = localhost db.example:5432", "sslmode = verify-full", "sslmode = prefer"),
    ("pgsql", f"{SQL}hosts = postgresql://u@db.example/mail", "sslmode = verify-full", "sslmode = prefer"),
    ("mysql", f"{SQL}hosts = inet:192.0.2.5", "tls_verify_cert = yes", "tls_verify_cert = no"),
    ("mysql", f"{SQL}hosts = db.example\ntls_CAfile = ca.pem", "tls_verify_cert = yes", "tls_verify_cert = no"),
    ("ldap", "server_host = a.example\nbind_dn = x\ntls_require_cert = yes", "start_tls = yes", "start_tls = no"),
    ("ldap", "server_host = a.example\nstart_tls = yes", "tls_require_cert = yes", "tls_require_cert = no"),
    ("ldap", "server_host = ldaps://a.example\nbind_dn = x", "tls_require_cert = yes", "tls_require_cert = no"),
]


def load(folder: Path, text: str) -> Settings:
    (folder / "secret").write_text("whsec_" + "QUJD" * 8)
    (folder / "node.toml").write_text(f'[node]\nname = "n"\n{text}\n')
    return load_configuration(folder / "node.toml", files=False)[0]


def list_keys(hint: object) -> list[str]:
    """Return the keys of the section in an annotation such as `tuple[Section, ...]`."""
    if hasattr(hint, "__struct_fields__"):
        return list(hint.__struct_fields__)
    return [key for inner in typing.get_args(hint) for key in list_keys(inner)]


@pytest.mark.slow
def test_each_client_has_an_example() -> None:
    settings = {field.name: list_keys(field.type) for field in structs.fields(Settings)}
    settings |= {name: list(inspect.signature(resolve_name(place)).parameters) for name, place in BUILT_IN.items()}
    clients = {name for name, keys in settings.items() if any(map(SECRET.search, keys))} | set(DATABASE_TYPES)
    assert clients - NO_CLIENTS == {*REFUSED, *ALWAYS_VERIFIED, *(kind for kind, *_ in CF_FILES)}


@pytest.mark.slow
@pytest.mark.parametrize("name", REFUSED)
def test_an_address_without_tls_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.chdir(tmp_path)
    text, advice = REFUSED[name]
    if name in BUILT_IN:
        text = f'[[sink]]\nuse = "{name}"\nwith = {{ {text} }}'
    if name != "smart_host":
        text += f'\n{HOST}host = "a.example"'
    try:
        said = "\n".join(map(str, find_problems(load(tmp_path, text))))
    except ConfigurationError as error:
        said = str(error)
    assert advice in said


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "text", "safe", "trusting"), CF_FILES)
def test_a_table_must_state_how_it_trusts_its_server(
    tmp_path: Path, kind: str, text: str, safe: str, trusting: str
) -> None:
    (tmp_path / "cf").write_text(text)
    with pytest.raises(ValueError, match=f"`{safe}`, or `{trusting}`"):
        Tables(f"{kind}:{tmp_path}/cf")
    for line in (safe, trusting):
        (tmp_path / "cf").write_text(f"{text}\n{line}")
        Tables(f"{kind}:{tmp_path}/cf")


@pytest.mark.parametrize(
    ("keys", "tls"),
    [
        (f'host = "a.example"\n{LOGIN}', "starttls"),
        (f'host = "192.0.2.1"\nport = 465\n{LOGIN}', "implicit"),
        (f'host = "192.0.2.1"\nport = 24\nprotocol = "lmtp"\n{LOGIN}', "starttls"),
        ('host = "a.example"\nuser = "sue"\noauth = "o"\n[[oauth]]\nname = "o"\ncommand = ["true"]', "starttls"),
        (f'host = "localhost"\nmx_lookup = true\n{LOGIN}', "starttls"),
        (f'host = "localhost"\n{LOGIN}', "opportunistic"),
        (f'host = "a.example"\npassword_without_tls = true\n{LOGIN}', "opportunistic"),
        (f'host = "a.example"\ntls = "encrypted"\n{LOGIN}', "encrypted"),
        (f'host = "a.example"\ntls = "opportunistic"\n{LOGIN}', "opportunistic"),
        ('host = "a.example"', "opportunistic"),
        *((f'provider = "{name}"\nhost = "a.example"\n{LOGIN}', "starttls") for name in PROVIDERS),
    ],
)
def test_a_login_at_a_smart_host_implies_verified_tls(tmp_path: Path, keys: str, tls: str) -> None:
    assert load(tmp_path, HOST + keys).smart_host[0].tls == tls


def test_all_apis_have_https() -> None:
    assert all(url.startswith("https://") for api in API_PRESETS.values() for url in (api.url, *api.regions.values()))


@pytest.mark.parametrize(
    ("url", "variables", "lacks"),
    [
        ("postgresql://u@localhost,127.0.0.2:5433,[::1]:5434/mail", {"PGHOST": "db"}, False),
        ("postgresql://u@%2Frun%2Fpostgresql/mail", {}, False),
        ("postgresql:///mail?host=/run/postgresql", {}, False),
        ("postgresql:///mail?host=::1", {}, False),
        ("postgresql://u@db/mail?sslmode=disable", {}, False),
        ("postgresql://u@db/mail?sslrootcert=system", {}, False),
        ("postgresql://u@db/mail", {"PGSSLMODE": "require"}, False),
        ("postgresql:///mail?service=stated", {}, False),
        ("postgresql://u@localhost,db/mail", {}, True),
        ("postgresql://u@localhost.example.org/mail", {}, True),
        ("postgresql://u@[2001:db8::1]/mail?sslrootcert=ca.pem", {}, True),
        ("postgresql://u@db/mail?sslmode=", {}, True),
        ("postgresql://u@db/mail?sslmode=verify_full", {}, True),
        ("postgresql://u@db/mail?host=localhost", {}, True),
        ("postgresql://u@/mail?host=db:5432&host=localhost:5432", {}, True),
        ("postgresql://u@localhost/mail?hostaddr=192.0.2.5", {}, True),
        ("postgresql:///mail", {"PGHOST": "db"}, True),
        ("postgresql:///mail", {"PGSERVICE": "silent"}, True),
        ("postgresql:///mail?service=unknown", {}, True),
    ],
)
def test_postgresql_on_another_machine_needs_a_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, variables: dict[str, str], lacks: bool
) -> None:
    (tmp_path / "services").write_text("[stated]\nhost=db\nsslmode=prefer\n[silent]\nhost=db\n")
    for name, value in {"PGSERVICEFILE": f"{tmp_path}/services", **variables}.items():
        monkeypatch.setenv(name, value)
    assert lacks_mode(url) is lacks
