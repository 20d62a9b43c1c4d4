"""Makes the TLS contexts for all connections outside the cluster, and explains why a PEM file cannot be used.

Unlike those of `ssl.create_default_context`, the contexts made here trust the same certificates as curl:
an authority need not be a root, and need not meet every demand of RFC 5280.
"""

import ssl
from pathlib import Path

from gossip.limited_file import read_limited
from smtp_edge.config.text_files import explain_pem

File = Path | str


class TlsFileError(OSError):
    """A certificate, key or authority cannot be used. The message names the file and the cause."""


def create_client_context(ca: File | None = None, *, folder: str | None = None, copy: str = "") -> ssl.SSLContext:
    """Create a context that trusts the authorities in `ca` and `folder`, or else those of the system.

    `copy` is a file with the content of `ca` that is read in its place. Raises TlsFileError.
    """
    try:
        if not copy:
            _check_sizes(ca)
        context = ssl.create_default_context(cafile=copy or ca or None, capath=folder)
    except OSError as error:
        raise TlsFileError(f"{ca} {explain_pem(Path(ca or '')) or 'holds no PEM certificate'}") from error
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def create_unverified_context() -> ssl.SSLContext:
    """Create a context that accepts any certificate.

    It has no authorities, because OpenSSL would search them in each handshake, although the result is ignored.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def add_certificate(context: ssl.SSLContext, certificate: File, key: File | None, *, copy: str = "") -> None:
    """Make a context present a certificate. Without `key`, the key is in the certificate's file.

    `copy` is a file with the content of both that is read in their place. Raises TlsFileError.
    """
    try:  # without a password, OpenSSL would ask on the terminal
        if not copy:
            _check_sizes(certificate, key)
        context.load_cert_chain(copy or certificate, None if copy else key, password="")
    except OSError as error:
        raise TlsFileError(_explain_pair(Path(certificate), Path(key) if key else None, error)) from error


def _check_sizes(*files: File | None) -> None:
    """Raise OSError for a file that is too large, because OpenSSL would read it to its end."""
    for file in files:
        if file:
            read_limited(Path(file))


def _explain_pair(certificate: Path, key: Path | None, error: OSError) -> str:
    """Return a sentence for the operator that says why OpenSSL could not load a certificate with its key."""
    reason = getattr(error, "reason", None) or ""
    if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
        return f"{key or certificate} is not the key of {certificate}"
    if reason.endswith(("_TOO_SMALL", "_TOO_WEAK")):
        return f"{certificate} has a key or a signature that is too weak for OpenSSL"
    for path in (certificate, key or certificate):
        if cause := explain_pem(path):
            return f"{path} {cause}"
    if key is None:
        return f"{certificate} does not hold a PEM certificate and its key; name the key's file in `key`"
    return f"{certificate} and {key} are not a PEM certificate and its unencrypted key"


def describe_session(tls: ssl.SSLObject | None) -> str:
    """Return the TLS version and cipher, such as `TLSv1.3 TLS_AES_256_GCM_SHA384`. Empty without TLS."""
    cipher = tls.cipher() if tls is not None else None
    return f"{tls.version()} {cipher[0]}" if tls is not None and cipher else ""
