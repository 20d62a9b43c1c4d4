"""Hashes that other programs made: doveadm, openssl, and libxcrypt's own test vectors."""

import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.auth import password_hashes
from smtp_edge.auth.api import AuthError
from smtp_edge.auth.password_hashes import parse_hash
from smtp_edge.auth.users import UsersFile, hash_password, read_users, verify_password
from smtp_edge.envelope import Client
from tests.conftest import find_command

SCHEMES = (
    *("SHA512-CRYPT", "SHA256-CRYPT", "MD5-CRYPT", "MD5", "BLF-CRYPT", "CRYPT", "PLAIN", "CLEARTEXT", "SHA", "SHA1"),
    *("SHA256", "SHA512", "SSHA", "SSHA256", "SSHA512", "SMD5", "LDAP-MD5", "PLAIN-MD5", "SSHA256.hex", "SHA512.b64"),
    *("PBKDF2", "ARGON2ID", "SCRAM-SHA-1", "SCRAM-SHA-256"),
)
YESCRYPT = "$y$j9T$abcdefgh$IUWJt2doU4Kf6E/JP1UkAT3S5O3Q7SSA8SJirXIlEu9"


@pytest.mark.peer("doveadm")
@pytest.mark.parametrize("scheme", SCHEMES)
def test_hashes_of_doveadm(scheme: str) -> None:
    doveadm = find_command("doveadm")
    assert doveadm is not None
    words = [doveadm, "-c", "/dev/null", "pw", "-s", scheme, "-p", "grün"]
    hashed = subprocess.run(words, check=True, capture_output=True, text=True).stdout.strip()
    assert verify_password("grün", hashed)
    assert not verify_password("grüN", hashed)
    assert not verify_password("", hashed)
    assert not verify_password("grün\0", hashed)


@pytest.mark.peer("openssl")
@pytest.mark.parametrize("kind", ["-6", "-5", "-1"])
def test_hashes_of_openssl(kind: str) -> None:
    words = ["openssl", "passwd", kind, "secret"]
    hashed = subprocess.run(words, check=True, capture_output=True, text=True).stdout.strip()
    assert verify_password("secret", hashed)
    assert not verify_password("Secret", hashed)


@pytest.mark.parametrize(
    "hashed",
    [
        "{PLAIN-MD5}5ebe2294ecd0e0f08eab7690d2a6ee69",
        "{PLAIN-MD5.b64}Xr4ilOzQ4PCOq3aQ0qbuaQ==",
        "{SHA1.hex}e5e9fa1ba31ecd1ae84f75caaa474f3a663f05f4",
    ],
)
def test_a_digest_has_the_encoding_of_its_suffix_or_else_of_its_scheme(hashed: str) -> None:
    assert verify_password("secret", hashed)
    assert not verify_password("Secret", hashed)


ARGON2 = "{ARGON2ID}$argon2id$v=19$m=8,t=1,p=1$c210cG1lc2gtc2FsdA$w5eFq8YwhXShjmPTU7yzur9vpd46CPiEiMz2sBZsJ7Q"
PBKDF2 = "{PBKDF2}$1$K4QSN3f6CiX9ByzA$5000$61843cbc2794cc13667867a89b590b2223e8bb58"


@pytest.mark.parametrize(
    "hashed",
    [
        "{SSHA}AV4PtH9ccgqKS5pNpANOHp958y8GJN0h",
        "{SMD5}Zv+zuu3/UeBBzKfXUkXVKeFdZkQ=",
        "{SHA256}K7gNU3sdo+OL0wNhqoVWhr3g6s1xYv72ol/pe/Unols=",
        "{SCRAM-SHA-1}4096,8TsCMe9qGFiI0Si08UwmMQ==,yYQ4tYNYFIiOTJsVgwCjWw8uv/Q=,Re6/GWwNVGiVd/HF4H0/J4PCGlI=",
        "{MD5-CRYPT}$1$SSqFWaSv$Z4VAgdGZyaFhmJP5VK.X31",
        PBKDF2,
        ARGON2,
    ],
)
def test_each_kind_of_hash_accepts_only_its_password(hashed: str) -> None:
    assert [verify_password(word, hashed) for word in ("secret", "Secret", "", "secret\0")] == [True, *[False] * 3]


@pytest.mark.parametrize(
    ("hashed", "words"),
    [
        ("PLAIN}secret", "not a password hash"),
        ("{PLAIN", "not a password hash"),
        ("{SSHA}Xr4ilOzQ4PCOq3aQ0qbuaQ==", "length is wrong"),
        ("{SSHA256}K7gNU3sdo+OL0wNhqoVWhr3g6s1xYv72ol/pe/Unols=", "length is wrong"),
        ("{SHA1}AV4PtH9ccgqKS5pNpANOHp958y8GJN0h", "length is wrong"),
        (PBKDF2.replace("$1$", "$0$"), "version is 0"),
        (PBKDF2.replace("$1$", "$2$"), "version is 2"),
        (ARGON2.replace("v=19", "v=16"), "not argon2id, version 19"),
        (ARGON2.replace("v=19", "v=20"), "not argon2id, version 19"),
        (ARGON2.replace("t=1,", ""), "damaged"),
        (ARGON2 + "!!!!", "damaged"),
    ],
)
def test_a_hash_with_one_fault_is_refused(hashed: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        parse_hash(hashed)


def test_the_next_name_of_libcrypt_is_tried_if_one_is_missing_or_another_library(monkeypatch) -> None:
    load = password_hashes._load_libcrypt.__wrapped__
    unfit = ("libmissing.so.1", "libm.so.6")
    monkeypatch.setattr(password_hashes, "LIBRARIES", (*unfit, *password_hashes.LIBRARIES))
    assert load().crypt_rn
    monkeypatch.setattr(password_hashes, "LIBRARIES", unfit)
    with pytest.raises(ValueError, match="no libxcrypt"):
        load()


def test_a_digest_with_a_stray_character_is_damaged() -> None:
    with pytest.raises(ValueError, match="damaged"):
        parse_hash("{PLAIN-MD5.b64}Xr4ilOzQ4P!COq3aQ0qbuaQ==")


def test_yescrypt_and_bcrypt() -> None:
    assert verify_password("secret", YESCRYPT)
    assert not verify_password("secret2", YESCRYPT)
    # from the tests of crypt_blowfish
    assert verify_password("U*U", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW")


@pytest.mark.slow
async def test_files_of_other_programs_are_users_files(tmp_path: Path) -> None:
    path = tmp_path / "users"
    path.write_text(
        f"ann:{YESCRYPT}:19000:0:99999:7:::\nbob:{{PLAIN}}secret:1000:1000::/home/bob::\n"
        f"sue:{hash_password('secret')}\ndaemon:*:19000:0:99999:7:::\neve:!{YESCRYPT}:19000::::::\n"
    )
    users = UsersFile(path)
    client = Client("192.0.2.1")
    assert [await users.verify(name, "secret", client) for name in ("ann", "bob", "sue")] == ["ann", "bob", "sue"]
    for name in ("ann", "bob", "sue"):
        assert await users.verify(name, "wrong", client) is None
    for name in ("daemon", "eve", "nobody"):
        assert await users.verify(name, "secret", client) is None
        assert await users.verify(name, "", client) is None


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ("19000:0:99999:7::1:", None),  # usermod --expiredate 1
        ("19000:0:99999:7::0:", None),  # chage --expiredate 0
        ("19000:0:99999:7::999999:", "ann"),
        ("1000:1000::/home/ann::nologin", None),
        (":::::userdb_mail=maildir:~/mail nologin=y reason=unpaid", None),
        (":::::fail", None),
        (":::::userdb_mail=maildir:~/mail nologin=y", None),
        (":::::reason=fail", "ann"),
        (":::::userdb_mail=maildir: fail", None),
        ("1000:1000:nologin:/home/ann:/usr/sbin/nologin:userdb_quota_rule=*:storage=1G", "ann"),
    ],
)
async def test_an_account_that_a_later_field_closes_cannot_log_in(
    tmp_path: Path, fields: str, expected: str | None
) -> None:
    (tmp_path / "users").write_text(f"ann:{{PLAIN}}secret:{fields}\n")
    assert await UsersFile(tmp_path / "users").verify("ann", "secret", Client("192.0.2.1")) == expected


async def test_an_account_expires_although_its_file_stays_the_same(tmp_path: Path) -> None:
    (tmp_path / "users").write_text("ann:{PLAIN}secret:19000:0:99999:7::20000:\n")
    times = [1_727_999_999.0, 1_728_000_000.0]
    users = UsersFile(tmp_path / "users", now=lambda: times.pop(0))
    assert [await users.verify("ann", "secret", Client("192.0.2.1")) for _ in range(2)] == ["ann", None]


@pytest.mark.parametrize(
    ("hashed", "words"),
    [
        ("secret", "it is not a password hash"),
        ("{ROT13}x", "the scheme {ROT13} is unknown; known are: CRYPT"),
        ("{SSHA}x", "the {SSHA} hash is damaged"),
        ("{SHA256}5en6G6MezRroT3XKqkdPOmY/BfQ=", "its length is wrong"),
        ("$9$salt$x", "crypt(3) does not know"),
        ("{CRYPT}noKuEzgvI7ty2", "crypt(3) does not know"),
    ],
)
def test_a_hash_that_cannot_be_used_is_named_with_its_line(tmp_path: Path, hashed: str, words: str) -> None:
    (tmp_path / "users").write_text(f"ann:{YESCRYPT}\nbob:{hashed}\n")
    with pytest.raises(AuthError, match=r"line 2: expected user:hash") as caught:
        read_users(tmp_path / "users")
    assert words in str(caught.value)


@given(
    st.text(max_size=30)
    | st.builds("{{{}}}{}".format, st.sampled_from([*SCHEMES]), st.text("$=,:09afAF+/.", max_size=40))
)
def test_any_text_is_a_hash_or_a_value_error(text: str) -> None:
    try:
        parse_hash(text)
    except ValueError:
        pass
