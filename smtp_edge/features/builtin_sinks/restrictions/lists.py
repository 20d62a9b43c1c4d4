"""Parses lists of restrictions that are written in Postfix's words, such as `reject_rbl_client zen.example`."""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from smtp_edge.config.values.table_names import split_names
from smtp_edge.features.builtin_sinks.restrictions.dns_lists import DnsList
from smtp_edge.features.builtin_sinks.restrictions.policy import PolicyService
from smtp_edge.sinks.api import Tables

ACCESS_WORDS = {
    "check_client_access": "client",
    "check_reverse_client_hostname_access": "reverse_client",
    "check_helo_access": "helo",
    "check_sender_access": "sender",
    "check_recipient_access": "recipient",
    "check_sasl_access": "user",
}
"""The restrictions that search a table, each with the subject that it looks up."""
DNS_LIST_WORDS = {
    "reject_rbl_client": "address",
    "permit_dnswl_client": "address",
    "reject_rhsbl_client": "client",
    "permit_rhswl_client": "client",
    "reject_rhsbl_reverse_client": "reverse_client",
    "reject_rhsbl_helo": "helo",
    "reject_rhsbl_sender": "sender",
    "reject_rhsbl_recipient": "recipient",
}
"""The restrictions that ask a DNS list, each with the subject that it looks up."""
LOGIN_WORDS = (
    "reject_sender_login_mismatch", "reject_authenticated_sender_login_mismatch",
    "reject_unauthenticated_sender_login_mismatch", "reject_known_sender_login_mismatch",
)  # fmt: skip
_PLAIN_WORDS = (
    "permit", "reject", "defer", "defer_if_permit", "defer_if_reject", "warn_if_reject",
    "permit_mynetworks", "permit_sasl_authenticated",
    "permit_auth_destination", "reject_unauth_destination", "defer_unauth_destination",
    "reject_unknown_client_hostname", "reject_unknown_reverse_client_hostname", "reject_unknown_helo_hostname",
    "reject_unknown_sender_domain", "reject_unknown_recipient_domain",
    "reject_invalid_helo_hostname", "reject_non_fqdn_helo_hostname", "reject_non_fqdn_sender",
    "reject_non_fqdn_recipient", "reject_plaintext_session", "reject_multi_recipient_bounce",
    "reject_unauth_pipelining",
)  # fmt: skip
_OLD_WORDS = {
    "reject_unknown_client": "reject_unknown_client_hostname",
    "reject_unknown_hostname": "reject_unknown_helo_hostname",
    "reject_invalid_hostname": "reject_invalid_helo_hostname",
    "reject_non_fqdn_hostname": "reject_non_fqdn_helo_hostname",
    "reject_unknown_address": "reject_unknown_sender_domain",
}
WORDS = {
    **dict.fromkeys((*_PLAIN_WORDS, *LOGIN_WORDS, *_OLD_WORDS), False),
    **dict.fromkeys((*ACCESS_WORDS, *DNS_LIST_WORDS, "check_policy_service"), True),
}
"""Every known restriction, with True if it takes an argument."""
_CLASS_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*")


@dataclass(frozen=True, slots=True)
class Restriction:
    """One step of a list: a word of `WORDS` with its argument, or the name of a class of restrictions."""

    word: str
    argument: Tables | DnsList | PolicyService | None = None
    only_warns: bool = False
    """True after `warn_if_reject`: a refusal is logged, and the list goes on."""


def parse_list(items: Sequence[str], classes: Collection[str], implied: str = "") -> tuple[Restriction, ...]:
    """Parse a list and open its tables. Raises ValueError, or OSError for a table that cannot be read.

    `implied` is the restriction for a table that is named without one, such as `check_sender_access`.
    """
    return tuple(_parse_words(iter([word for item in items for word in split_names(item)]), classes, implied))


def parse_result(result: str, classes: Collection[str]) -> tuple[Restriction, ...]:
    """Parse restrictions that a table or policy service has returned. Raises ValueError.

    As in Postfix, a result cannot name a table or a service, because it may contain text from the client.
    """
    if ":" in result or "/" in result:
        raise ValueError("a result cannot name a table or a service; define a class of restrictions for it")
    return parse_list([result], classes)


def check_class_name(name: str) -> None:
    """Raise ValueError unless a class of restrictions may have this name."""
    if name.lower() in WORDS or not _CLASS_NAME.fullmatch(name):
        raise ValueError(f"{name!r} cannot be the name of a class")


def _parse_words(words: Iterator[str], classes: Collection[str], implied: str) -> Iterator[Restriction]:
    """Yield the restrictions in a list of words, each with its argument opened. Raises ValueError or OSError."""
    only_warns = False
    for written in words:
        word = _OLD_WORDS.get(written.lower(), written.lower())
        argument = ""
        if word == "warn_if_reject":
            only_warns = True
            continue
        if written in classes:
            word = written
        elif ":" in written and implied:
            word = implied
            argument = written
        elif word not in WORDS:
            raise ValueError(f"unknown restriction {written!r}{_suggest(word, classes)}")
        elif WORDS[word]:
            argument = next(words, "")
            if not argument:
                raise ValueError(f"{word} needs an argument")
        yield Restriction(word, _open(word, argument) if argument else None, only_warns)
        only_warns = False
    if only_warns:
        raise ValueError("warn_if_reject must be followed by a restriction")


def _suggest(word: str, classes: Collection[str]) -> str:
    """Return the end of an error message that names a similar restriction, or an empty string if there is none."""
    # A hint keeps the first letter, so that it never turns `reject_` or `defer_` into `permit_`.
    near = get_close_matches(word, [known for known in (*WORDS, *classes) if known[0] == word[0]], 1)
    return f"; did you mean {near[0]}?" if near else ""


def _open(word: str, argument: str) -> Tables | DnsList | PolicyService:
    if word in ACCESS_WORDS:
        return Tables(argument)
    return DnsList.parse(argument) if word in DNS_LIST_WORDS else PolicyService(argument)
