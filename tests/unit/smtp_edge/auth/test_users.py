"""The users file, the sender map, and authenticators from the configuration."""

from contextlib import nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner

from smtp_edge.auth.api import Authenticator, AuthError
from smtp_edge.auth.backends import load_authenticator
from smtp_edge.auth.senders import SenderMap
from smtp_edge.auth.users import UsersFile, hash_password, read_users, set_user, verify_password
from smtp_edge.cli import cli
from smtp_edge.config.sections.listeners import AuthSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.envelope import Client

CLIENT = Client("192.0.2.7", tls="TLSv1.3")


class Generous(Authenticator):
    """Takes everybody who knows the word."""

    def __init__(self, word: str) -> None:
        self.word = word

    async def verify(self, user: str, password: str, client: Client) -> str | None:
        return user.lower() if password == self.word else None


def write(folder: Path, text: str) -> Path:
    path = folder / "file"
    path.write_text(text, "utf-8")
    return path


@pytest.mark.slow
def test_a_password_from_a_pipe_is_hashed_and_an_empty_one_is_not() -> None:
    done = CliRunner().invoke(cli, ["hash-password"], input="a secret\n")
    assert done.exit_code == 0
    assert verify_password("a secret", done.stdout.strip())
    assert CliRunner().invoke(cli, ["hash-password"], input="").exit_code == 1


@pytest.mark.slow
async def test_known_users_with_their_passwords(tmp_path: Path) -> None:
    users = UsersFile(write(tmp_path, f"# staff\n\nsue:{hash_password('secret')}\njörg:{hash_password('grün')}\n"))
    assert await users.verify("sue", "secret", CLIENT) == "sue"
    assert await users.verify("jörg", "grün", CLIENT) == "jörg"
    assert await users.verify("sue", "grün", CLIENT) is None
    assert await users.verify("nobody", "", CLIENT) is None
    assert await users.verify("", "", CLIENT) is None


async def test_a_right_password_is_hashed_once_until_the_file_changes(tmp_path, monkeypatch) -> None:
    hashed = []
    monkeypatch.setattr("smtp_edge.auth.users.COST_LOG2", 4)
    monkeypatch.setattr(
        "smtp_edge.auth.users.verify_password", lambda *pair: hashed.append(pair[0]) or verify_password(*pair)
    )
    users = UsersFile(write(tmp_path, f"sue:{hash_password('one')}\n"))
    answers = [await users.verify("sue", word, CLIENT) for word in ("one", "one", "two", "two", "one")]
    assert (answers, hashed) == (["sue", "sue", None, None, "sue"], ["one", "two", "two"])
    assert [await users.verify("nobody", "one", CLIENT) for _ in range(2)] == [None, None]
    for text in (f"sue:{hash_password('two')}\n", "sue:!\n"):
        write(tmp_path, text)
        await users.watched_files[0].read()
        assert await users.verify("sue", "one", CLIENT) is None


@pytest.mark.parametrize(
    "line", ["sue", "sue:secret", ":scrypt$1$8$1$AA==$AA==", "sue:scrypt$99$8$1$AA==$AA==", "a\x1bb:x"]
)
def test_a_bad_line_is_named(tmp_path: Path, line: str) -> None:
    with pytest.raises(AuthError, match="line 2"):
        UsersFile(write(tmp_path, f"# staff\n{line}\n"))


@pytest.mark.parametrize("user", ["a\tb", "", "x" * 256])
def test_a_line_with_a_good_hash_needs_a_good_name(tmp_path: Path, user: str) -> None:
    with pytest.raises(AuthError, match="no user's name"):
        read_users(write(tmp_path, f"{user}:{{PLAIN}}x\n"))


def test_the_number_of_users_is_bounded_and_each_line_is_one(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("smtp_edge.auth.users.USERS_MAX", 2)
    text = f"a:{{PLAIN}}x\n  {'b' * 255}:{{PLAIN}}x\n"
    assert list(read_users(write(tmp_path, text))) == ["a", "b" * 255]
    with pytest.raises(AuthError, match="more than 2 users"):
        read_users(write(tmp_path, text + "c:{PLAIN}x\n"))


@pytest.mark.parametrize(("cost", "is_known"), [(0, False), (1, True), (18, True), (19, False)])
def test_the_cost_of_a_hash_is_bounded(tmp_path: Path, cost: int, is_known: bool) -> None:
    with nullcontext() if is_known else pytest.raises(AuthError, match="line 1"):
        assert list(read_users(write(tmp_path, f"sue:scrypt${cost}$8$1$AA==$AA==\n"))) == ["sue"]


async def test_an_unknown_user_is_checked_against_a_real_hash_and_refused(tmp_path: Path, monkeypatch) -> None:
    checked = []
    monkeypatch.setattr("smtp_edge.auth.users.verify_password", lambda _, hashed: checked.append(hashed) or True)
    assert await UsersFile(write(tmp_path, "sue:{PLAIN}x\n")).verify("nobody", "x", CLIENT) is None
    assert checked == ["{PLAIN}x"]


@pytest.mark.parametrize(
    ("user", "hashed", "lines"),
    [
        ("ann", "!new", ["# staff", "ann:!new", " bob:!", "#x:!", ""]),
        ("bob", "!new", ["# staff", "ann:!", "bob:!new", "#x:!", ""]),
        ("al", "!new", ["# staff", "ann:!", " bob:!", "#x:!", "al:!new", ""]),
        ("bob", None, ["# staff", "ann:!", "#x:!", ""]),
    ],
)
def test_a_user_is_changed_in_place(user: str, hashed: str | None, lines: list[str]) -> None:
    assert set_user("# staff\nann:!\n bob:!\n#x:!\n", user, hashed).split("\n") == lines


def test_a_user_with_an_impossible_name_can_be_removed() -> None:
    assert set_user("a\tb:!\nann:!\n", "a\tb", None) == "ann:!\n"


def test_a_file_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(AuthError, match="missing cannot be read"):
        UsersFile(tmp_path / "missing")


def test_senders(tmp_path: Path) -> None:
    senders = SenderMap.load(write(tmp_path, "# who\nsue: Sue@example.org, @sue.example.org\nrobot: *\n"))
    assert senders.permits("sue", "SUE@example.org")
    assert senders.permits("sue", "anybody@Sue.Example.org")
    assert senders.permits("sue", "")
    assert senders.permits("robot", "anybody@example.net")
    assert not senders.permits("sue", "ann@example.org")
    assert not senders.permits("sue", "ann@deep.sue.example.org")
    assert not senders.permits("nobody", "nobody@example.org")


@pytest.mark.parametrize("line", ["sue", "sue:", ": a@b.c", "sue: example.org", "sue\n bob # x: a@b.c"])
def test_a_bad_line_of_senders_is_named(tmp_path: Path, line: str) -> None:
    with pytest.raises(AuthError, match="line 1"):
        SenderMap.load(write(tmp_path, line))


def test_an_indented_line_of_senders_continues_the_last_unless_it_names_a_user() -> None:
    senders = SenderMap("sue: a@example.org\n  b@example.org  # note: hers\n  bob: c@example.org  # his\n")
    assert [senders.permits("sue", f"{name}@example.org") for name in "abc"] == [True, True, False]
    assert senders.permits("bob", "c@example.org")


class Picky(Generous):
    def __init__(self, word: str) -> None:
        self.number = int(word)


class Hasty(Authenticator):
    def verify(self, user: str, password: str, client: Client) -> None:  # type: ignore[override]
        return None


async def test_a_class_of_ones_own() -> None:
    section = {"name": "x", "use": f"{__name__}:Generous", "with": {"word": "please"}}
    authenticator = load_authenticator(parse_section(AuthSettings, section))
    assert await authenticator.verify("Sue", "please", CLIENT) == "sue"


@pytest.mark.parametrize(
    ("section", "text"),
    [
        ({"use": "nonsense"}, "entry point of smtpmesh.auth"),
        ({"use": "no_such_module:X"}, "no_such_module"),
        ({"use": "pathlib:Path"}, "not a class derived"),
        ({"use": f"{__name__}:Generous"}, "with.word: is required"),
        ({"use": f"{__name__}:Generous", "with": {"wrod": 1}}, "with.word: is required"),
        ({"use": f"{__name__}:Picky", "with": {"word": "x"}}, "invalid literal"),
        ({"use": "os:getcwd"}, "not a class derived"),
        ({"use": f"{__name__}:Hasty"}, "async"),
        ({"use": "file"}, "path: is required"),
        ({"use": "dovecot", "path": "x", "with": {"service": "a b"}}, "service"),
    ],
)
def test_an_authenticator_that_cannot_be_loaded_is_refused_with_the_reason(
    section: dict[str, object], text: str
) -> None:
    with pytest.raises(AuthError, match=text):
        load_authenticator(parse_section(AuthSettings, {"name": "x", **section}))


@pytest.mark.parametrize(
    ("extra", "address", "is_admitted"),
    [
        ("allow_nets=192.0.2.0/28", "192.0.2.7", True),
        ("allow_nets=192.0.2.0/28", "192.0.2.17", False),
        ("allow_nets=192.0.2.9/28", "::ffff:192.0.2.7", True),
        ("userdb_mail=maildir:~/mail allow_nets=local,2001:db8::/32,192.0.2.7 x=y", "2001:db8::1", True),
        ("userdb_mail=maildir:~/mail allow_nets=local,2001:db8::/32,192.0.2.7 x=y", "2001:db9::1", False),
        ("allow_nets=local", "127.0.0.1", False),
        ("allow_nets=0.0.0.0/0", "", False),
        ("allow_nets=192.0.2.7 nologin", "192.0.2.7", False),
    ],
)
async def test_allow_nets_admits_a_user_only_from_its_networks(
    tmp_path: Path, extra: str, address: str, is_admitted: bool
) -> None:
    users = UsersFile(write(tmp_path, f"sue:{{PLAIN}}x::::::{extra}\n"))
    assert await users.verify("sue", "x", Client(address)) == ("sue" if is_admitted else None)
    assert users.list_file_warnings() == []


async def test_a_login_from_inside_the_networks_is_not_remembered_for_outside(tmp_path: Path) -> None:
    users = UsersFile(write(tmp_path, "sue:{PLAIN}x::::::allow_nets=192.0.2.7\n"))
    assert [await users.verify("sue", "x", client) for client in (CLIENT, Client("192.0.2.8"))] == ["sue", None]


@pytest.mark.parametrize(
    "extra",
    [
        "allow_real_nets=192.0.2.7",
        "allow_nets=192.0.2.7,office",
        "allow_nets=192.0.2.7, 192.0.2.8",
        "allow_nets = 192.0.2.7",
        "allow_nets=",
        "allow_nets=192.0.2.7 allow_nets=192.0.2.8",
    ],
)
async def test_networks_that_cannot_be_obeyed_lock_that_one_user(tmp_path: Path, extra: str) -> None:
    users = UsersFile(write(tmp_path, f"sue:{{PLAIN}}x::::::{extra}\nann:{{PLAIN}}x\n"))
    assert [await users.verify(name, "x", CLIENT) for name in ("sue", "ann")] == [None, "ann"]
    (warning,) = users.list_file_warnings()
    assert "sue cannot log in, because allow_" in warning
