"""Changed certificates and secrets come into use by themselves, and unusable ones leave the previous content in use."""

import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from gossip.pki.expiry import CertificateKind, find_ending, read_end
from smtp_edge.auth.users import UsersFile, hash_password
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.settings import QueueSettings, Settings
from smtp_edge.config.text_files import read_password
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.listeners.listener import Listener, SharedListenerOptions
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.envelope import Client
from smtp_edge.features.builtin_sinks.mtahooks import MTAHooks
from smtp_edge.setup.file_watcher import FileWatcher
from smtp_edge.sinks.api import Tables
from tests.support.servers.certificates import DAY, NOW, Pair, issue


async def settle(*owners: Any) -> list[str]:
    """Check the files of the owners as often as a change needs, and return what `health` would show."""
    problems = Problems()
    watcher = FileWatcher(lambda: [watched for owner in owners for watched in owner.watched_files], problems)
    for _ in range(2):
        await watcher.check()
    return [problem.text for problem in problems.current()]


def write_key(pair: Pair, path: Path) -> None:
    path.write_bytes(pair.write(path).read_bytes().removesuffix(pair.pem))


async def test_a_file_that_is_still_being_written_or_is_missing_is_not_used(tmp_path: Path) -> None:
    path, problems = tmp_path / "password", Problems()
    path.write_text("old")
    watched = Watched(lambda: read_password(path), path)
    watcher, seen = FileWatcher(lambda: [watched], problems), []
    for content in ("ne", "new one", "", None, "", "third", ""):
        if content is None:
            path.unlink()
        elif content:
            path.write_text(content)
        await watcher.check()
        seen.append((watched.value, len(problems.current())))
    assert seen == [
        ("old", 0),
        ("old", 0),
        ("new one", 0),
        ("new one", 0),
        ("new one", 1),
        ("new one", 1),
        ("third", 0),
    ]


async def test_a_swapped_link_to_a_folder_is_noticed_as_kubernetes_makes_it(tmp_path: Path) -> None:
    for version in ("one", "two"):
        (tmp_path / version).mkdir()
        (tmp_path / version / "token").write_text(f"Bearer {version}")
    (tmp_path / "..data").symlink_to("one")
    (tmp_path / "token").symlink_to("..data/token")
    sink = MTAHooks("http://127.0.0.1:1/", auth_file=str(tmp_path / "token"))
    (tmp_path / "next").symlink_to("two")
    (tmp_path / "next").rename(tmp_path / "..data")
    assert await settle(sink) == []
    assert sink._header.value["Authorization"] == "Bearer two"


async def test_a_listener_keeps_its_certificate_until_the_new_key_is_there_too(tmp_path: Path) -> None:
    old, new = issue("a.test"), issue("a.test", ends=NOW + 90 * DAY)
    certificate, key = tmp_path / "tls.crt", tmp_path / "tls.key"
    certificate.write_bytes(old.pem)
    write_key(old, key)
    settings = ListenerSettings(tls="starttls", certificate=certificate, key=key)
    shared = SharedListenerOptions("a.test", QueueSettings())
    listener = Listener(settings, cast(Any, None), shared)
    listener.apply(listener.prepare(settings, shared))
    before = listener.session_options.starttls

    certificate.write_bytes(new.pem)
    (warning,) = await settle(listener)
    assert warning.endswith(f"{key} is not the key of {certificate}")
    assert listener.session_options.starttls is before

    write_key(new, key)
    assert await settle(listener) == []
    assert listener.session_options.starttls is not before
    assert listener.certificate_end is not None
    assert listener.certificate_end.not_after == new.certificate.not_valid_after_utc


@pytest.mark.slow
async def test_a_removed_user_cannot_log_in_any_more(tmp_path: Path) -> None:
    path, hashed = tmp_path / "users", hash_password("secret")
    path.write_text(f"ann:{hashed}\n")
    users = UsersFile(path)
    path.write_text(f"bobby:{hashed}\n")
    assert await settle(users) == []
    assert [await users.verify(user, "secret", Client("192.0.2.1")) for user in ("ann", "bobby")] == [None, "bobby"]


async def test_the_files_of_a_smart_host_outlast_a_moment_in_which_they_are_broken(tmp_path: Path) -> None:
    password, ca, certificate = tmp_path / "password", tmp_path / "ca.pem", issue("me").write(tmp_path / "me.pem")
    password.write_text("old")
    ca.write_bytes(issue("authority", ca=True).pem)
    paths = {"password_file": str(password), "tls_ca": str(ca), "certificate": str(certificate)}
    files, changes = CredentialFiles(), []
    files.configure(
        parse_section(Settings, {"node": {"name": "a"}, "smart_host": [{"name": "h", "host": "h.test", **paths}]})
    )
    files.on_change = lambda: changes.append(files.find_login("h", password).password)
    for path in (password, ca, certificate):
        path.write_bytes(path.read_bytes()[: path.stat().st_size // 4])
    assert len(await settle(files)) == 3
    assert files.find_login("h", password).password == "old"
    assert len(files.create_context(ca).get_ca_certs()) == 1
    files.add_certificate(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), certificate, None)
    assert [(end.kind, end.name) for end in files.list_ends()] == [(CertificateKind.SMART_HOST, "h")]
    password.write_text("newer")
    await settle(files)
    assert changes == ["newer"]


@pytest.mark.parametrize(
    ("lifetime_days", "left_days", "warns"),
    [(90, 29, False), (90, 13, True), (90, -1, True), (6, 2, False), (6, 1, True)],
)
def test_a_certificate_that_is_renewed_on_time_causes_no_warning(
    lifetime_days: int, left_days: int, warns: bool
) -> None:
    ends = NOW + timedelta(days=left_days)
    pem = issue("a.test", begins=ends - timedelta(days=lifetime_days), ends=ends).pem
    assert bool(find_ending([read_end(CertificateKind.LISTENER, "smtp", pem)], NOW)) is warns


async def test_a_queue_in_postgresql_connects_with_the_last_usable_password(tmp_path: Path) -> None:
    module = pytest.importorskip("smtp_edge.features.postgres.store")
    path = tmp_path / "password"
    path.write_text("old")
    store = module.PostgresStore(
        tmp_path,
        QueueSettings(store="postgresql://localhost", store_password_file=path),
        name="a",
        incarnation="run",
        clock=lambda: NOW,
    )
    path.unlink()
    assert (len(await settle(store)), store._parameters()["password"]) == (1, "old")
    path.write_text("new")
    assert (await settle(store), store._parameters()["password"]) == ([], "new")


async def test_a_skipped_line_is_logged_once_and_shown_until_it_is_corrected(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("a OK\nb")
    tables, problems = Tables(f"hash:{tmp_path}/access"), Problems()
    watcher = FileWatcher(lambda: tables.watched_files, problems)
    with capture_logs() as logs:
        await watcher.check()
        await watcher.check()
    (problem,) = problems.current()
    assert "line 2" in problem.text
    assert [(line["event"], line["reason"]) for line in logs] == [("file.partly_used", problem.text)]
    (tmp_path / "access").write_text("a OK\nb REJECT")
    await watcher.check()
    await watcher.check()
    assert problems.current() == []
