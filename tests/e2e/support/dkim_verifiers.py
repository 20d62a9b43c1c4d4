"""Runs OpenDKIM as a verifier of DKIM signatures."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.support.milter_daemon import Filter

OPENDKIM = """\
Mode v
AuthservID judge.test
InternalHosts 192.0.2.99
TestPublicKeys {folder}/keys
Socket local:{folder}/filter.sock
"""


@contextmanager
def opendkim(folder: Path, records: dict[str, str]) -> Iterator[Filter]:
    (folder / "keys").write_text("".join(f"{name} {record}\n" for name, record in records.items()))
    (folder / "opendkim.conf").write_text(OPENDKIM.format(folder=folder))
    running = Filter(["opendkim", "-f", "-x", str(folder / "opendkim.conf")], f"unix:{folder}/filter.sock")
    try:
        yield running
    finally:
        running.kill()
