"""A new password is used only together with the user, and at the host, to which it belongs."""

from pathlib import Path

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.load import load_configuration
from smtp_edge.core.send.credential_files import CredentialFiles, Login
from smtp_edge.setup.file_watcher import FileWatcher

NODE = """node.name = "a"
route = [{ via = ["out"] }]
[[smart_host]]
name = "out"
host = "out.test"
tls = "starttls"
user = "${PROVIDER_USER}"
password_file = "password"
[[oauth]]
name = "cloud"
token_url = "https://login.test/token"
client_id = "${PROVIDER_USER}"
client_secret_file = "password"
"""


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CredentialFiles:
    monkeypatch.setenv("PROVIDER_USER_FILE", str(tmp_path / "user"))
    for name, text in (("node.toml", NODE), ("user", "ann"), ("password", "first")):
        (tmp_path / name).write_text(text)
    files = CredentialFiles()
    files.configure(load_configuration(tmp_path / "node.toml", files=False)[0])
    return files


async def read_again(files: CredentialFiles) -> list[str]:
    for watched in files.watched_files:
        await watched.current()
    return [watched.fault for watched in files.watched_files if watched.fault]


async def test_a_user_from_a_file_changes_with_its_password(files: CredentialFiles, tmp_path: Path) -> None:
    (tmp_path / "user").write_text("robert")
    (tmp_path / "password").write_text("second")
    (fault,) = await read_again(files)
    assert files.find_login("out", tmp_path / "password") == Login("robert", "second")
    assert (files.find_password(tmp_path / "password"), "reload" in fault) == ("first", True), "the client id is old"


@pytest.mark.parametrize(
    ("old", "new", "password"),
    [
        ('user = "${PROVIDER_USER}"', 'user = "robert"', "first"),
        ("out.test", "other.test", "first"),
        ("[[oauth]]", "port = 2587\n[[oauth]]", "first"),
        ("[[oauth]]", "mx_lookup = true\n[[oauth]]", "first"),
        ("[[oauth]]", "cost = 5\n[[oauth]]", "second"),
        ("[[oauth]]", "[[damaged", "first"),
        (NODE, "", "first"),
    ],
)
async def test_a_password_waits_for_the_reload_if_its_account_was_edited(
    files: CredentialFiles, tmp_path: Path, old: str, new: str, password: str
) -> None:
    (tmp_path / "node.toml").write_text(NODE.replace(old, new))
    (tmp_path / "password").write_text("second")
    faults = await read_again(files)
    assert files.find_login("out", tmp_path / "password") == Login("ann", password)
    assert bool(faults) == (password == "first")


async def test_the_fault_ends_with_the_next_check_after_the_edit_is_undone(
    files: CredentialFiles, tmp_path: Path
) -> None:
    (tmp_path / "node.toml").write_text(NODE.replace('user = "${PROVIDER_USER}"', 'user = "robert"'))
    (tmp_path / "password").write_text("second")
    problems = Problems()
    watcher = FileWatcher(lambda: files.watched_files, problems)
    await watcher.check()
    await watcher.check()
    assert [problem.cause for problem in problems.current()] == ["file-unusable"]
    (tmp_path / "node.toml").write_text(NODE)
    await watcher.check()
    assert problems.current() == []
    assert files.find_login("out", tmp_path / "password") == Login("ann", "second")
