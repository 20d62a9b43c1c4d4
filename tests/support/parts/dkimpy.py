"""Verifies DKIM signatures with dkimpy, which shares no code with the signer."""

from collections.abc import Mapping

import dkim


def is_signed(message: bytes, records: str | Mapping[str, str], index: int = 0) -> bool:
    """Return True if the signature at `index`, counted from the top of the header, exists and verifies.

    `records` has the keys' DNS records by name, or is one record for all names. If dkimpy cannot read the message or
    the key, or lacks the library for its algorithm, its exception is raised.
    """

    def find_record(name: bytes, timeout: float = 0) -> bytes:
        record = records if isinstance(records, str) else records[name.decode().rstrip(".")]
        try:
            dkim.evaluate_pk(name, record.encode())
        except (dkim.KeyFormatError, ValueError) as error:  # `verify` would turn these into False
            raise RuntimeError(f"dkimpy cannot read the key: {error}") from error
        return record.encode()

    try:
        return bool(dkim.DKIM(message).verify(idx=index, dnsfunc=find_record))
    except dkim.ValidationError:
        return False
