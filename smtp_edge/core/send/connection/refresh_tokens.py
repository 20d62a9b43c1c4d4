"""Keeps the newest OAuth 2.0 refresh token of each [[oauth]] section.

A token endpoint may answer with a new refresh token, and the client must then stop using the old one (RFC 6749 section
6). The operator's `refresh_token_file` is often read-only, so it is never written. The new token is stored in the data
directory, with a digest of the operator's token. When the operator puts another token into the file, the digest no
longer matches, and the operator's token is used again.
"""

import hashlib
from pathlib import Path

import structlog

from gossip.durable_file import replace_file
from smtp_edge.config.file_lookup import exists

log = structlog.get_logger()


class RefreshTokens:
    """Stores the refresh tokens that token endpoints have issued, in `folder`. Without one, they are kept in memory.

    The methods block. Files are read on each use, because the worker processes of a node share them.
    """

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._unsaved: dict[str, str] = {}
        """The file contents that could not be written, by the name of the [[oauth]] section."""

    def get_newest(self, name: str, original: str) -> str:
        """Return the newest successor of the operator's token `original`, or that token itself. Raises OSError."""
        content = self._unsaved.get(name, "")
        if not content and self._folder is not None and exists(self._folder / name):
            content = (self._folder / name).read_text("utf-8", "replace")
        digest, _, token = content.strip().partition(" ")
        return token if token and digest == _digest(original) else original

    def keep(self, name: str, original: str, token: str) -> None:
        """Record `token` as the successor of `original`. If the disk fails, log that and keep the token in memory."""
        content = f"{_digest(original)} {token}\n"
        self._unsaved[name] = content
        if self._folder is None:
            return
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self._folder / name, content.encode(), mode=0o600)
        except OSError as error:
            # Event oauth.refresh_token_not_saved: A new refresh token could not be written to disk, and is only in
            #   memory.
            log.error("oauth.refresh_token_not_saved", oauth=name, reason=str(error))
        else:
            del self._unsaved[name]


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
