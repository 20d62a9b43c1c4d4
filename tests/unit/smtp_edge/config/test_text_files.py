"""Files as editors, Windows and spreadsheets save them: the same result, or the cause by name."""

import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.auth.api import AuthError
from smtp_edge.auth.senders import SenderMap
from smtp_edge.auth.users import Account, hash_password, read_users
from smtp_edge.config.files.tables import TableError, load_table
from smtp_edge.config.files.toml_file import decode_toml
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.text_files import (
    TextFileError,
    decode_text,
    explain_blanks,
    explain_pem,
    read_password,
    read_secret,
)
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from tests.support.parts.listening import write_certificate

SAVED = {
    "byte-order mark": lambda text: b"\xef\xbb\xbf" + text.encode(),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "UTF-16 with a mark": lambda text: text.encode("utf-16"),
    "UTF-16, big-endian, with a mark": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "blank ends": lambda text: (text.replace("\n", "  \n") + "\n \n").encode(),
}
EVERY_FORM = pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)


@EVERY_FORM
def test_node_toml(tmp_path: Path, save) -> None:  # type: ignore[no-untyped-def]
    file = tmp_path / "node.toml"
    file.write_bytes(save('[node]\nname = "mx1"\nzone = "berlin"\n[[route]]\nvia = ["mx"]\n'))
    settings, _ = load_configuration(file, files=False)
    assert settings.node.zone == "berlin"


@EVERY_FORM
def test_users_senders_aliases_and_passwords(tmp_path: Path, save) -> None:  # type: ignore[no-untyped-def]
    file, hashed = tmp_path / "file", hash_password("secret")
    file.write_bytes(save(f"sue:{hashed}\nann:{hashed}\n"))
    assert read_users(file) == {"sue": Account(hashed), "ann": Account(hashed)}
    file.write_bytes(save("sue: sue@example.org\nann: @example.org\n"))
    assert SenderMap.load(file).permits("sue", "sue@example.org")
    file.write_bytes(save("sales: sue@example.net\ninfo: ann@example.net\n"))
    table = Aliases(str(file), ["example.org"])._file.value
    assert table.resolve("sales@example.org") == ("sue@example.net",)
    file.write_bytes(save("pass word\n"))
    assert read_password(file) == "pass word"


def test_a_code_page_is_named_with_its_line(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes("# users\nJürgen: x\n".encode("cp1252"))
    cause = "is not UTF-8: line 2 has the byte 0xFC; save it as UTF-8"
    with pytest.raises(ConfigurationError, match=cause):
        load_configuration(file)
    with pytest.raises(AuthError, match=cause):
        read_users(file)
    with pytest.raises(TableError, match=cause):
        Aliases(str(file))


def test_the_comment_lines_of_a_table_may_have_a_code_page(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes("# Büro\r\n  # Jürgen\r\nsales: sue@example.net\r\n".encode("cp1252"))
    assert load_table(file, str) == "# B\ufffdro\n  # J\ufffdrgen\nsales: sue@example.net\n"


@pytest.mark.parametrize("value", ['"B#üro"', "'B #üro'", '"""\n# Büro\n"""', '"\\" # Büro"'])
def test_a_code_page_in_a_toml_string_is_no_comment(value: str) -> None:
    assert decode_toml("a = 'x' # Büro\n".encode("cp1252")) == "a = 'x' # B\ufffdro\n"
    with pytest.raises(TextFileError, match="has the byte 0xFC"):
        decode_toml(f"a = {value}\n".encode("cp1252"))


def test_a_password_in_a_code_page_is_no_comment(tmp_path: Path) -> None:
    (tmp_path / "password").write_bytes("#Büro\n".encode("cp1252"))
    with pytest.raises(TextFileError, match="has the byte 0xFC"):
        read_password(tmp_path / "password")


@given(st.binary(min_size=16, max_size=64).map(lambda raw: b"k" + raw.replace(b"\0", b"\1") + b"\0"))
def test_a_binary_secret_stays_as_it_is(tmp_path_factory, secret: bytes) -> None:
    file = tmp_path_factory.getbasetemp() / "binary-secret"
    file.write_bytes(secret)
    assert read_secret(file) == secret


def test_typographic_quotes_are_named(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("[node]\nname = \u201cmx1\u201d\n", "utf-8")
    with pytest.raises(ConfigurationError, match="has a typographic quote \u201c, where TOML needs a plain one"):
        load_configuration(file)


@pytest.mark.parametrize(("content", "cause"), [(" \n", "is empty"), ("one\ntwo\n", "has 2 lines")])
def test_a_password_file_holds_one_line(tmp_path: Path, content: str, cause: str) -> None:
    (tmp_path / "password").write_text(content)
    with pytest.raises(TextFileError, match=cause):
        read_password(tmp_path / "password")


@pytest.mark.parametrize(
    ("content", "password", "warning"),
    [
        ("\ufeffsecret\r\n", "secret", ""),
        ("\ufeff secret\r\n", " secret", "begins or ends with a blank"),
        ("secret ", "secret ", "begins or ends with a blank"),
        ("secret \r\n", "secret", "has blanks before the line end"),
    ],
)
def test_blanks_around_a_password_are_kept_or_named(tmp_path: Path, content: str, password: str, warning: str) -> None:
    file = tmp_path / "password"
    file.write_bytes(content.encode())
    assert (read_password(file), explain_blanks(file).partition(",")[0]) == (password, warning)


@pytest.mark.parametrize("form", SAVED)
def test_a_certificate_is_read_or_the_cause_is_named(tmp_path: Path, form: str) -> None:
    certificate, key, _ = write_certificate(tmp_path)
    certificate.write_bytes(SAVED[form](certificate.read_text()))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key)
        read = True
    except ssl.SSLError:
        read = False
    assert read != bool(explain_pem(certificate))


@given(st.binary(max_size=60))
def test_any_content_is_text_or_has_a_cause(raw: bytes) -> None:
    with suppress(TextFileError):
        assert not {"\r", "\0"} & set(decode_text(raw))
