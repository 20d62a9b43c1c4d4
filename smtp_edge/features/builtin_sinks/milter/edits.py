"""Applies a milter's changes to a message. Header fields that the filter does not touch keep every byte.

A new body is placed under the header as the filter left it. The filter is responsible for keeping the headers that
describe the body, such as Content-Type, correct.
"""

from collections.abc import Iterable, Sequence

from smtp_edge.features.builtin_sinks.milter.wire import (
    AddHeader,
    AddRecipient,
    ChangeHeader,
    ChangeSender,
    DeleteRecipient,
    InsertHeader,
    MilterError,
    Modification,
)
from smtp_edge.sinks.api import Message, ProtectedError, Signed
from smtp_edge.sinks.message.fields import Field, make_field
from smtp_edge.sinks.message.mime import media_type_of
from smtp_edge.sinks.message.protection import Mark, Protection, detect_type

OWN_TRACE = Field(b"")
"""A placeholder for this node's Received header, which will later be added above all other fields.

A milter never sees that header, but the index at which a milter inserts a field counts the header as present.
"""


def apply_changes(message: Message, changes: Sequence[Modification], *, leading_space: bool) -> None:
    """Apply a filter's header and envelope changes in order, and ignore its other changes.

    Raises MilterError for an invalid field or address. The partly changed message must then not be used.
    """
    fields = apply_to_fields(message.fields, changes, leading_space=leading_space)
    if fields != message.fields:
        message.fields = fields
    for change in changes:
        try:
            _readdress(message, change)
        except ValueError as error:
            raise MilterError(f"a change cannot be made: {error}") from None


async def apply_body(message: Message, chunks: Iterable[bytes], setting: str) -> None:
    """Replace the message's body with the one that a milter sent. Call this after `apply_changes`.

    Raises ProtectedError if the message is encrypted, or is signed and the sink's `setting` for that does not permit
    the change. The partly changed message must then not be used.
    """
    protection = await message.inspect()
    signed = _choose_treatment(protection, setting) if protection.signed else None
    kept = detect_type(media_type_of(message.fields))
    if setting == "strip" and kept.signed:
        raise ProtectedError(f"the filter has left a header of what is {kept}: what was signed cannot be told apart")
    await message.replace_body(chunks, signed=signed, reason="body changed by a filter")


def _choose_treatment(protection: Protection, setting: str) -> Signed:
    """Return what becomes of the signatures of a body that is replaced. Raises ProtectedError if it must stay."""
    if setting == "auto" and protection.signatures <= {Mark.DKIM, Mark.ARC}:
        return Signed.ANNOTATE
    if setting in ("auto", "refuse"):
        raise ProtectedError(f'the message is {protection}: to allow the change, set signed = "annotate" in `with`')
    return Signed(setting)


def _readdress(message: Message, change: Modification) -> None:
    match change:
        case AddRecipient(address):
            message.add_recipient(_mailbox(address))
        case DeleteRecipient(address):
            message.remove_recipient(_mailbox(address))
        case ChangeSender(address):
            message.set_sender(_mailbox(address))
        case _:
            pass


def _mailbox(path: bytes) -> str:
    """Decode an address from a filter and remove its angle brackets, which some filters omit."""
    return path.decode("utf-8", "surrogateescape").strip().removeprefix("<").removesuffix(">")


def apply_to_fields(
    fields: Sequence[Field], changes: Sequence[Modification], *, leading_space: bool
) -> tuple[Field, ...]:
    """Return the header fields with a milter's changes applied.

    As in Sendmail and Postfix, the index of an inserted field counts this node's Received header, and the index of a
    changed or deleted field does not.
    """
    edited = [OWN_TRACE, *fields]
    for change in changes:
        match change:
            case AddHeader(name, value):
                edited.append(build_field(name, value, leading_space=leading_space))
            case InsertHeader(index, name, value):
                edited.insert(index, build_field(name, value, leading_space=leading_space))
            case ChangeHeader(index, name, value):
                _change(edited, index, name, build_field(name, value, leading_space=leading_space) if value else None)
            case _:
                pass
    return tuple(field for field in edited if field is not OWN_TRACE)


def _change(fields: list[Field], index: int, name: bytes, field: Field | None) -> None:
    """Replace the `index`-th field called `name` with `field`, or delete it if `field` is None.

    Indexes start at 1, and 0 counts as 1. As in Sendmail and Postfix, a field that does not exist is added.
    """
    wanted = name.decode("ascii", "replace")
    places = [place for place, old in enumerate(fields) if old is not OWN_TRACE and old.is_named(wanted)]
    at = max(1, index) - 1
    if at < len(places):
        fields[places[at] : places[at] + 1] = [] if field is None else [field]
    elif field is not None:
        fields.append(field)


def build_field(name: bytes, value: bytes, *, leading_space: bool) -> Field:
    """Build a header field from a filter's name and value, converting LF folding to CRLF. Raises MilterError."""
    text = value.replace(b"\r\n", b"\n").rstrip(b"\n").replace(b"\n", b"\r\n").decode("utf-8", "surrogateescape")
    try:
        made = make_field(name.decode("ascii", "replace"), text)
    except ValueError as error:
        raise MilterError(f"the filter made an invalid header field: {error}") from None
    return made if not leading_space else Field(made.raw.replace(b": ", b":", 1))
