"""Lists the calls of a sandbox with their arguments. None of them runs a command or names a file."""

from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

Line = Annotated[str, Meta(max_length=998, pattern=r"\A[^\r\n]*\Z")]
"""Text for a header field or an SMTP command."""


class Arguments(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The arguments of a call. None stands for the default of the fixture's method."""


class Info(Arguments):
    pass


class ListMail(Arguments):
    pass


class Reset(Arguments):
    pass


class Send(Arguments):
    to: Line | Annotated[list[Line], Meta(min_length=1, max_length=100)]
    sender: Line = "sandbox@example.org"
    subject: Line = "smtpmesh test"
    node: str = ""
    listener: str = ""
    user: Line = ""


class WaitFor(Arguments):
    to: str | None = None
    sender: str | None = None
    subject: str | None = None
    provider: str | None = None
    timeout_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    accept_doubts: bool = False


class Fault(Arguments):
    target: str
    """The name of the provider or node."""


class StageFault(Fault):
    at: str | None = None
    sender: str | None = None
    recipient: str | None = None


class Hang(StageFault):
    share: float | None = None
    delay_s: float | None = None
    keeps: bool | None = None


class Refuse(StageFault, kw_only=True):
    reply: str


class Delay(Fault):
    delay_s: float


class Swallow(Fault):
    share: float | None = None


class DeliverLate(Delay):
    share: float | None = None


class Degrade(Fault):
    error_rate: float | None = None


class LinkFault(Fault):
    provider: str


CALLS: Mapping[str, type[Arguments]] = {
    "info": Info,
    "send": Send,
    "mail": ListMail,
    "wait_for": WaitFor,
    "reset": Reset,
    "kill": Fault,
    "restart": Fault,
    "stop": Fault,
    "destroy": Fault,
    "hang": Hang,
    "answer": Refuse,
    "delay_replies": Delay,
    "swallow": Swallow,
    "deliver_late": DeliverLate,
    "degrade": Degrade,
    "block": LinkFault,
    "unblock": LinkFault,
    "recover": Fault,
}


def parse_call(method: str, given: object) -> Arguments:
    """Check the JSON value with the arguments of a call. Raises ValueError."""
    if method not in CALLS:
        raise ValueError(f"the sandbox has no call {method!r}")
    try:
        return msgspec.convert(given, CALLS[method])
    except msgspec.ValidationError as error:
        fields = ", ".join(CALLS[method].__struct_fields__) or "no fields"
        raise ValueError(f"{error}; this call takes {fields}") from None
