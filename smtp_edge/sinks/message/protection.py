"""Detects whether a message is signed or encrypted, and whether an edit breaks a signature. Nothing is verified.

S/MIME (RFC 8551), PGP/MIME (RFC 3156), DKIM (RFC 6376) and ARC (RFC 8617) are recognised by header fields and MIME
types. `BodyScan` also finds OpenPGP blocks in the text, and signed parts inside an unsigned message.
"""

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from smtp_edge.base.smtp.mime.mime_parameters import MediaType, parse_media_type
from smtp_edge.sinks.message.fields import Field

DKIM_FIELDS = ("dkim-signature", "domainkey-signature")
ARC_FIELDS = ("arc-seal", "arc-message-signature", "arc-authentication-results")
PKCS7 = ("application/pkcs7-mime", "application/x-pkcs7-mime")
LINE_BYTES_MAX = 1000
"""Most bytes of each body line that are examined for signs of a signature or encryption."""
PART_FIELD_BYTES_MAX = 4096
_SMIME_SIGNATURE = ("application/pkcs7-signature", "application/x-pkcs7-signature")
_ARMOR = b"-----BEGIN PGP "


class Mark(enum.StrEnum):
    """A standard by which a message is signed or encrypted, such as S/MIME or DKIM."""

    SMIME = "S/MIME"
    PGP = "PGP"
    DKIM = "DKIM"
    ARC = "ARC"
    OTHER = "unknown"
    """A multipart/signed or multipart/encrypted of another protocol."""


class Signed(enum.Enum):
    """A sink's choice of what happens to a message's signatures when the sink replaces the body."""

    STRIP = "strip"
    """Remove the signatures: unwrap S/MIME and PGP/MIME signed content, and delete DKIM and ARC header fields."""
    ANNOTATE = "annotate"
    """Keep the signatures as far as possible, and add a header field that explains why they no longer verify."""
    RESIGN = "resign"
    """Remove the signatures, and sign S/MIME again with the sink's key; for DKIM, a later sink has to sign."""


class ProtectedError(Exception):
    """A signed or encrypted body cannot be read or replaced as requested. The exception's text gives the reason."""


@dataclass(frozen=True, slots=True)
class Protection:
    """The standards by which a message is signed or encrypted, if any."""

    signatures: frozenset[Mark] = frozenset()
    encryption: frozenset[Mark] = frozenset()
    opaque: bool = False
    """True if the signed content is inside a CMS object (`smime-type=signed-data`) rather than in clear text."""

    @property
    def signed(self) -> bool:
        """True if a signature covers the message's body."""
        return bool(self.signatures)

    @property
    def encrypted(self) -> bool:
        """True if the message's body is encrypted."""
        return bool(self.encryption)

    def __or__(self, other: Protection) -> Protection:
        return Protection(
            self.signatures | other.signatures, self.encryption | other.encryption, self.opaque or other.opaque
        )

    def __str__(self) -> str:
        marks = ((self.signatures, "signed"), (self.encryption, "encrypted"))
        return "; ".join(f"{word} ({', '.join(sorted(standards))})" for standards, word in marks if standards)


NONE = Protection()


def detect(fields: Sequence[Field]) -> Protection:
    """Return the protection that the header of a message shows."""
    protection = NONE
    for field in fields:
        if field.key in DKIM_FIELDS or field.key in ARC_FIELDS:
            protection |= Protection(frozenset({Mark.DKIM if field.key in DKIM_FIELDS else Mark.ARC}))
        elif field.key == "content-type":  # each one counts, because mail clients differ in which one they use
            protection |= detect_type(parse_media_type(field.value))
    return protection


def detect_type(media_type: MediaType) -> Protection:
    """Return the protection that a MIME type shows. A CMS object without a declared type counts as encrypted."""
    protocol = media_type.get("protocol").lower()
    if media_type.kind == "multipart/signed":
        pgp = Mark.PGP if protocol == "application/pgp-signature" else Mark.OTHER
        return Protection(frozenset({Mark.SMIME if protocol in _SMIME_SIGNATURE else pgp}))
    if media_type.kind == "multipart/encrypted":
        return Protection(encryption=frozenset({Mark.PGP if protocol == "application/pgp-encrypted" else Mark.OTHER}))
    if media_type.kind == "application/pgp-encrypted":
        return Protection(encryption=frozenset({Mark.PGP}))
    named = media_type.kind == "application/octet-stream" and media_type.get("name").lower().endswith(".p7m")
    if media_type.kind in PKCS7 or named:
        kind = media_type.get("smime-type").lower()
        if kind == "signed-data":
            return Protection(frozenset({Mark.SMIME}), opaque=True)
        if kind not in ("certs-only", "compressed-data"):
            return Protection(encryption=frozenset({Mark.SMIME}))
    return NONE


class BodyScan:
    """Searches a streamed message body for OpenPGP blocks and signed MIME parts.

    The body must not be dot-stuffed. In doubtful cases the body is reported as signed or encrypted.
    """

    def __init__(self) -> None:
        self.found = NONE
        self._line = b""
        self._part_header = False
        self._field = b""

    def feed(self, chunk: bytes) -> None:
        """Scan the next chunk of the body."""
        text = self._line + chunk
        start = 0
        while (end := text.find(b"\n", start)) >= 0:
            self._take(text[start:end].removesuffix(b"\r"))
            # Outside the header of a part, only lines that begin with two dashes matter.
            start = (end if self._part_header else text.find(b"\n--", end)) + 1 or text.rfind(b"\n") + 1
        self._line = text[start : start + LINE_BYTES_MAX]

    def finish(self) -> Protection:
        """Scan the last line, and return the protection that was found."""
        self._take(self._line)
        self._take(b"")
        return self.found

    def _take(self, line: bytes) -> None:
        """Scan one line.

        A line that begins with two dashes may be a delimiter, so a part's header is expected after it.
        """
        if line.startswith(_ARMOR):
            self._take_armor(line)
        if self._part_header:
            self._take_header(line)
        elif line.startswith(b"--"):
            self._part_header = True

    def _take_armor(self, line: bytes) -> None:
        if line.startswith((b"-----BEGIN PGP SIGNED MESSAGE-----", b"-----BEGIN PGP SIGNATURE-----")):
            self.found |= Protection(frozenset({Mark.PGP}))
        elif line.startswith(b"-----BEGIN PGP MESSAGE"):
            self.found |= Protection(encryption=frozenset({Mark.PGP}))

    def _take_header(self, line: bytes) -> None:
        """Scan one header line of a MIME part, and record a Content-Type that shows a signature.

        Encrypted parts are ignored, because they count as attachments and not as protection of the message.
        """
        if self._field and line[:1] in (b" ", b"\t"):
            self._field = (self._field + line)[:PART_FIELD_BYTES_MAX]
            return
        if self._field:
            value = self._field.partition(b":")[2].decode("utf-8", "surrogateescape")
            self.found |= Protection(detect_type(parse_media_type(value)).signatures)
        self._field = line if line[:13].lower() == b"content-type:" else b""
        self._part_header = bool(line)


def drop_signatures(fields: Iterable[Field]) -> tuple[Field, ...]:
    """Return the header fields without the DKIM and ARC signature fields."""
    return tuple(field for field in fields if field.key not in (*DKIM_FIELDS, *ARC_FIELDS))


def find_broken(before: Sequence[Field], after: Sequence[Field]) -> tuple[str, ...]:
    """Compare a header before and after an edit, and return the lower-case names of changed fields that DKIM signs.

    A signature covers as many fields of a name as the name appears in its `h=` tag, from the bottom up. If the name
    appears once more than there are such fields, no field may be added (RFC 6376 section 5.4.2).
    """
    if after is before:
        return ()
    left = {field.raw for field in after}
    broken: set[str] = set()
    for field in before:
        if field.key == DKIM_FIELDS[0] and field.raw in left:
            names = _signed_names(field.value)
            for name in set(names):
                if _select_signed(before, name, names) != _select_signed(after, name, names):
                    broken.add(name)
    return tuple(sorted(broken))


def list_signed_names(fields: Sequence[Field]) -> set[str]:
    """Return the lower-case names of the fields that a DKIM or ARC signature in a header covers."""
    signatures = (field for field in fields if field.key in (*DKIM_FIELDS, *ARC_FIELDS))
    return {name for field in signatures for name in _signed_names(field.value)}


def read_tags(value: str) -> dict[str, str]:
    """Return the tags of a signature field, without their blanks."""
    return dict(tag.partition("=")[::2] for tag in "".join(value.split()).split(";"))


def _signed_names(value: str) -> list[str]:
    """Return the lower-case field names in the `h=` tag of a DKIM signature, with their repetitions."""
    return [name.lower() for name in read_tags(value).get("h", "").split(":") if name]


def _select_signed(fields: Sequence[Field], name: str, names: Sequence[str]) -> list[bytes]:
    """Return the fields called `name` that a signature covers if its `h=` tag lists `names`."""
    named = [field.raw for field in fields if field.key == name]
    return named[-names.count(name) :]
