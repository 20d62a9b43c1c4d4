"""The drop folder: only complete files of `sendmail` are taken, and never through a link."""

import contextlib
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp import drop_folder
from smtp_edge.base.smtp.drop_folder import LocalEnvelope, NotMail, drop, open_dropped, parse_envelope, prepare_folder

ENVELOPE = LocalEnvelope("root", ("jörg@example.org",), notify="NEVER")


@pytest.fixture
def dropped(tmp_path: Path) -> Path:
    prepare_folder(str(tmp_path / "drop"))
    return tmp_path / "drop" / drop(str(tmp_path / "drop"), ENVELOPE, b"text\r\n")


def test_one_worker_at_a_time_gets_a_file(dropped: Path) -> None:
    found = open_dropped(str(dropped.parent), dropped.name)
    with found.file:
        assert (found.envelope, found.user_id, found.file.read()) == (ENVELOPE, os.geteuid(), b"text\r\n")
        with pytest.raises(BlockingIOError):
            open_dropped(str(dropped.parent), dropped.name)


@pytest.mark.parametrize("kind", ["symbolic link", "hard link", "pipe", "folder", "incomplete", "renamed"])
def test_other_entries_are_not_mail(dropped: Path, tmp_path: Path, kind: str) -> None:
    outside = dropped.rename(tmp_path / "outside")
    entry = dropped.with_name("other") if kind == "renamed" else dropped
    {
        "symbolic link": lambda: entry.symlink_to(outside),
        "hard link": lambda: entry.hardlink_to(outside),
        "pipe": lambda: os.mkfifo(entry, 0o640),
        "folder": entry.mkdir,
        "incomplete": lambda: outside.rename(entry).chmod(0o600),
        "renamed": lambda: outside.rename(entry),
    }[kind]()
    with pytest.raises(NotMail):
        open_dropped(str(entry.parent), entry.name)


@pytest.mark.parametrize("mode", [0o2733, 0o3777, 0o1733])
def test_a_folder_that_does_not_keep_users_apart_is_refused(dropped: Path, mode: int) -> None:
    dropped.parent.chmod(mode)
    with pytest.raises(PermissionError, match="must have the mode 3733"):
        prepare_folder(str(dropped.parent))


@given(st.sampled_from(["1", "null", '"a"', '["a"]', "[1]", "{}", "[" * 5000]), st.binary(max_size=3))
def test_an_envelope_is_well_typed_or_refused(value: str, rest: bytes) -> None:
    line = f'{{"name":"n","sender":"","notify":"","ret":"","envid":"","recipients":{value}}}'.encode()
    with contextlib.suppress(NotMail):
        assert parse_envelope(line + rest, "n").recipients == ("a",)


def test_a_data_folder_at_the_path_of_the_system_is_not_a_drop_folder(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv(drop_folder.VARIABLE, raising=False)
    monkeypatch.setattr(drop_folder, "SYSTEM_FOLDER", str(tmp_path / "spool"))
    assert drop_folder.find_folder() == ""
    (tmp_path / "spool").mkdir(0o750)
    assert drop_folder.find_folder() == ""
    (tmp_path / "spool").chmod(drop_folder.FOLDER_MODE)
    assert drop_folder.find_folder() == str(tmp_path / "spool")
