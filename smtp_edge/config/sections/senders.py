"""Defines the `[[sender_limit]]` sections of node.toml, which limit what each sender may send through the cluster."""

from collections.abc import Iterator, Sequence
from typing import Annotated, Literal

from msgspec import field

from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section
from smtp_edge.config.values.sender_names import narrow_names, parse_name
from smtp_edge.config.values.types import Limits

SenderName = Annotated[str, parse_name]
LIMITS_MAX = 20
"""Most limits in all sections together. Each has its own counts."""


class SenderLimitSettings(Section):
    """[[sender_limit]]: what each sender may send through all nodes together. All sections that match apply."""

    limits: Limits
    """Rates and quotas as for smart hosts: low enough to protect the provider's account, and high enough for busy days.

    Example: ["1000 recipients/day"]
    """
    by: Literal["user", "sender", "domain", "client"] = "user"
    """Who has a count of its own: each login, envelope address, domain of that address, or IP address (IPv6: each /64).
    """
    action: Literal["defer", "refuse", "hold"] = "defer"
    """Mail above a limit gets 450 (`defer`) or 550 (`refuse`), or is held for `smtpmesh sender release`."""
    only: tuple[SenderName, ...] = ()
    """The senders to which the section applies. Empty = all.

    Example: ["newsletter"]
    """
    except_: tuple[SenderName, ...] = field(default=(), name="except")
    """The senders to which the section does not apply.

    Example: ["root"]
    """
    listeners: tuple[str, ...] = ()
    """The listeners whose mail is counted. Empty = all.

    Example: ["smtp"]
    """


def find_problems(sections: Sequence[SenderLimitSettings]) -> Iterator[Problem]:
    """Yield the mistakes in the `[[sender_limit]]` sections."""
    if sum(len(section.limits) for section in sections) > LIMITS_MAX:
        yield Problem("sender_limit", f"all sections together may have at most {LIMITS_MAX} limits")
    for number, section in enumerate(sections):
        place = f"sender_limit[{number}]"
        if not section.limits:
            yield Problem(f"{place}.limits", 'needs a limit, such as ["1000 recipients/day"]', depends_on=(place,))
        for key, names in (("only", section.only), ("except", section.except_)):
            for name in names:
                if not narrow_names([name], section.by):
                    yield Problem(f"{place}.{key}", f'{name} does not fit by = "{section.by}"', depends_on=(place,))
