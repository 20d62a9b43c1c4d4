"""Reads and writes the `*.revoked` files of `smtpmesh revoke`, each of which holds one signed revocation."""

import base64
import re
from pathlib import Path

from gossip.pki.identity import Identity, IdentityError, TrustBundle
from gossip.pki.revocation import RevocationError

FILE_BYTES_MAX = 8192
FILES_MAX = 10_000
SUFFIX = ".revoked"
_TEXT = re.compile(
    rb"-----BEGIN SMTPMESH REVOCATION-----\r?\n([A-Za-z0-9+/=\r\n]+)-----END SMTPMESH REVOCATION-----\r?\n"
    rb"-----BEGIN SMTPMESH SIGNATURE-----\r?\n([A-Za-z0-9+/=\r\n]+)-----END SMTPMESH SIGNATURE-----"
)


def build_text(body: bytes, signature: bytes) -> str:
    """Encode a revocation and its signature as the text of one file."""
    return _armour("REVOCATION", body) + _armour("SIGNATURE", signature)


def parse_text(text: bytes) -> tuple[bytes, bytes]:
    """Return the body and the signature in a revocation file, without verifying them. Raises RevocationError."""
    match = _TEXT.fullmatch(text.strip()) if len(text) <= FILE_BYTES_MAX else None
    if match is None:
        raise RevocationError("this is no file of `smtpmesh revoke`")
    try:
        body, signature = (base64.b64decode(b"".join(part.split()), validate=True) for part in match.groups())
    except ValueError as error:
        raise RevocationError("this is no file of `smtpmesh revoke`: its base64 is damaged") from error
    return body, signature


def load_revocations(folder: Path, identity: Identity | TrustBundle) -> list[tuple[bytes, bytes]]:
    """Read and verify every `*.revoked` file of a folder, and return the bodies and signatures by file name.

    A missing folder gives an empty list. Raises RevocationError at the first bad file, because a partial list would
    admit a revoked node.
    """
    try:
        files = sorted(path for path in folder.iterdir() if path.name.endswith(SUFFIX))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise RevocationError(f"{folder}: {error.strerror}") from error
    if len(files) > FILES_MAX:
        raise RevocationError(
            f"{folder} holds more than {FILES_MAX} revocations; start a new cluster with a new authority"
        )
    revocations = []
    for file in files:
        try:
            body, signature = parse_text(_read(file))
            identity.check_revocation(body, signature)
        except OSError as error:
            raise RevocationError(f"{file}: {error.strerror}") from error
        except (RevocationError, IdentityError) as error:
            raise RevocationError(f"{file}: {error}") from error
        revocations.append((body, signature))
    return revocations


def _read(path: Path) -> bytes:
    """Read at most one byte more than `FILE_BYTES_MAX`, since the folder may hold files of any size."""
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX + 1)


def _armour(what: str, content: bytes) -> str:
    """Encode `content` as a PEM block with the label `SMTPMESH {what}`."""
    digits = base64.b64encode(content).decode("ascii")
    lines = "".join(f"{digits[start : start + 64]}\n" for start in range(0, len(digits), 64))
    return f"-----BEGIN SMTPMESH {what}-----\n{lines}-----END SMTPMESH {what}-----\n"
