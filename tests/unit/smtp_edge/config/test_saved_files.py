"""Each kind of file that a configuration can name gives the same result, however an editor has saved it."""

import asyncio
import base64
import re
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smtp_edge.auth.senders import SenderMap
from smtp_edge.auth.users import read_users
from smtp_edge.base.runtime.tls_context import add_certificate, create_client_context, create_unverified_context
from smtp_edge.base.tables.lookup import Tables
from smtp_edge.config.files.named_files import FILE_KEYS
from smtp_edge.config.files.tables import load_table, split_lines
from smtp_edge.config.files.toml_file import read_toml
from smtp_edge.config.settings import Settings
from smtp_edge.config.text_files import read_password
from smtp_edge.features.builtin_sinks import srs
from smtp_edge.features.builtin_sinks.dkim.keys import load_key
from smtp_edge.features.builtin_sinks.secret import load_webhook_secrets
from smtp_edge.features.feedback.webhook import load_credentials
from smtp_edge.features.notify.urls import load_urls
from smtp_edge.features.provider_apis.aws_keys import read_keys
from tests.repository.surface import list_configuration, list_plugins
from tests.support.parts.listening import write_certificate

KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
SECRET = "whsec_" + base64.b64encode(bytes(range(24))).decode()


def look_up(kind):
    return lambda path: asyncio.run(Tables(f"{kind}:{path}").lookup("192.0.2.1"))


def read_tokens(path):
    return load_credentials(SimpleNamespace(secret_file=path, signature_key_file=None))


WITH_COMMENTS = {
    "toml": (read_toml, '[node]\nname = "mx1"\n'),
    "users": (read_users, "sue:{PLAIN}one\nann:{PLAIN}two\n"),
    "senders": (lambda path: SenderMap.load(path).permits("sue", "sue@a.test"), "sue: sue@a.test\n"),
    "table": (lambda path: [line.text for line in load_table(path, lambda text: [*split_lines(text)])], "a b\nc d\n"),
    "hash": (look_up("hash"), "192.0.2.1 OK\n"),
    "cidr": (look_up("cidr"), "192.0.2.0/24 OK\n"),
    "regexp": (look_up("regexp"), "/^192/ OK\n"),
    "urls": (lambda path: list(load_urls(path)), "json://chat.example.org/one\n"),
    "tokens": (read_tokens, "0123456789abcdef0123456789abcdef\n"),
    "aws": (read_keys, "AWS_ACCESS_KEY_ID=AKIA1\nAWS_SECRET_ACCESS_KEY=one\n"),
}
TEXTS = WITH_COMMENTS | {
    "password": (read_password, "pass wört\n"),
    "secret": (lambda path: load_webhook_secrets(str(path)), f"{SECRET}\n"),
    "srs": (lambda path: srs._load_secrets(str(path)), "0123456789abcdef\nfedcba9876543210\n"),
}
KINDS = {
    r"(ca_file|tls_ca|\.ca|certificate|\.key)$": "pem",
    r"(password_file|client_secret_file|refresh_token_file|auth_file)$": "password",
    r"(users_file|auth_users|auth file\.path)$": "users",
    r"^feedback_webhook\.": "tokens",
    r"^sink srs\.secret_file$": "srs",
    r"\.secret_file$": "secret",
    r"\.senders$": "senders",
    r"\.path$": "table",
    r"\.urls_file$": "urls",
    r"\.aws_credentials_file$": "aws",
}
"""The kind of file, by the keys that name one."""
IN_UTF_8 = {
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "both": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
}
SAVED = IN_UTF_8 | {"UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16")}


def read_saved(folder, kind, save):
    read, text = TEXTS[kind]
    (folder / "file").write_bytes(save(text))
    return read(folder / "file")


def test_each_key_that_names_a_file_has_its_kind_here():
    offered = [*list_configuration(Settings), *list_plugins()]
    keys = [line.removeprefix("key ").replace(" with ", ".") for line in offered if line.endswith("_file")]
    keys += [f"{section}.{key}" for section, names in FILE_KEYS.items() for key in names]
    assert [key for key in keys if not any(re.search(pattern, key) for pattern in KINDS)] == []
    assert set(KINDS.values()) <= {*TEXTS, "pem"}


@pytest.mark.parametrize("form", SAVED)
@pytest.mark.parametrize("kind", TEXTS)
def test_a_mark_and_crlf_change_nothing(tmp_path, kind, form):
    clean = read_saved(tmp_path, kind, str.encode)
    assert clean
    assert read_saved(tmp_path, kind, SAVED[form]) == clean


@pytest.mark.parametrize("kind", WITH_COMMENTS)
def test_a_comment_in_a_code_page_changes_nothing(tmp_path, kind):
    commented = read_saved(tmp_path, kind, lambda text: f"# Grüße\n{text}".encode("cp1252"))
    assert commented == read_saved(tmp_path, kind, str.encode)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
@pytest.mark.parametrize("kind", TEXTS)
def test_any_other_encoding_is_refused_with_advice(tmp_path, kind, encoding):
    with pytest.raises(Exception, match="save it as UTF-8"):
        read_saved(tmp_path, kind, lambda text: text.encode(encoding))


@pytest.mark.parametrize("form", IN_UTF_8)
def test_certificates_and_keys_are_read_with_a_mark_and_crlf(tmp_path, form):
    certificate, key, _ = write_certificate(tmp_path)
    signing_key = tmp_path / "dkim.key"
    signing_key.write_bytes(KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    for file in (certificate, key, signing_key):
        file.write_bytes(SAVED[form](file.read_text()))
    add_certificate(create_unverified_context(), certificate, key)
    assert create_client_context(certificate).cert_store_stats()["x509"] == 1
    assert load_key(signing_key).private_bytes_raw() == bytes(range(32))
