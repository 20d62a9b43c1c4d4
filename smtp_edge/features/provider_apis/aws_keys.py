"""Finds the access keys with which requests to Amazon SES are signed.

aws_credentials   the keys come from
"file"            `aws_credentials_file`, which is read again when it changes
"environment"     the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN
"auto"            botocore, which also knows the roles of instances, containers and pods, and renews their keys
"""

import asyncio
import importlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from smtp_edge.base.runtime.tls_context import find_bundle
from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.config.text_files import COMMENT_LINE, TextFileError, read_text
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.features.provider_apis.provider import Credentials

KEY_ID = "AWS_ACCESS_KEY_ID"
"""The variable that names the access key."""
SECRET = "AWS_SECRET_ACCESS_KEY"
"""The variable with the secret of the access key."""
SESSION_TOKEN = "AWS_SESSION_TOKEN"
"""The variable with the token that only temporary keys have."""
_ASSIGNMENT = re.compile(rf"\s*(?:export\s+)?({KEY_ID}|{SECRET}|{SESSION_TOKEN})\s*=(.*)", re.IGNORECASE | re.ASCII)


class AwsKeys:
    """Finds the current keys of SES exits."""

    def __init__(self, hosts: Sequence[SmartHostSettings], files: CredentialFiles) -> None:
        self._files = files
        for path in filter(None, (host.aws_credentials_file for host in hosts)):
            files.watch(read_keys, path)
        self._role: Any = None
        """botocore's credentials, which renew themselves; None until they have been found."""
        self._turn = asyncio.Lock()
        """Keeps waiting attempts from occupying all threads of the pool that disk writes use, too."""

    async def find(self, host: SmartHostSettings) -> Credentials:
        """Return the keys of an exit. Raises OSError or ValueError."""
        if host.aws_credentials == "auto":
            async with self._turn:
                return await asyncio.to_thread(self._ask_botocore)
        if host.aws_credentials_file is None:
            return _pick_keys(os.environ)
        return self._files.find(read_keys, host.aws_credentials_file)

    def _ask_botocore(self) -> Credentials:
        """Return the keys that botocore finds, which it renews when they expire. Blocks, and raises ValueError."""
        try:
            self._role = self._role or _open_session().get_credentials()
            keys = self._role and self._role.get_frozen_credentials()
        except Exception as error:  # its many sources of keys raise unrelated exceptions
            raise ValueError(f"botocore finds no keys: {error}") from error
        if keys is None:
            raise ValueError("botocore finds no keys")
        return Credentials(keys.secret_key, keys.access_key, keys.token or "")


def _open_session() -> Any:
    """Return a session of botocore. Unless told otherwise, it trusts the system's authorities instead of its own."""
    session = importlib.import_module("botocore.session").Session()
    is_chosen = session.get_config_variable("ca_bundle") or "REQUESTS_CA_BUNDLE" in os.environ
    if not is_chosen and (bundle := find_bundle()):
        session.set_config_variable("ca_bundle", bundle)
    return session


def read_keys(path: Path) -> Credentials:
    """Read a credentials file of AWS with one profile, or a file of variables. Raises OSError or TextFileError."""
    lines = read_text(path, COMMENT_LINE).split("\n")
    pairs = [(match[1].upper(), match[2].strip().strip("\"'")) for match in map(_ASSIGNMENT.match, lines) if match]
    if len(dict(pairs)) < len(pairs):
        raise TextFileError("has the keys of several profiles; it must have only one")
    return _pick_keys(dict(pairs))


def _pick_keys(values: Mapping[str, str]) -> Credentials:
    """Return the keys in a mapping of variables. Raises TextFileError if one is missing or malformed."""
    for name in (KEY_ID, SECRET, SESSION_TOKEN):
        value = values.get(name, "")
        if not value and name != SESSION_TOKEN:
            raise TextFileError(f"does not set {name}")
        if not re.fullmatch("[!-~]*", value):
            raise TextFileError(f"has a blank or a character beyond ASCII in {name}")
    return Credentials(values[SECRET], values[KEY_ID], values.get(SESSION_TOKEN, ""))
