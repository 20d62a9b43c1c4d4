"""Runs lists of restrictions for one recipient or one message, in the order and with the codes of Postfix's smtpd(8).

    a restriction gives      and then
    None                     the next restriction runs
    Accept                   the rest of this list is skipped, and the next list runs
    a refusal                the client gets it

Two deferrals wait for what comes later. `defer_if_reject` replaces a permanent refusal in the same list, and
`defer_if_permit` applies if no list refuses. A DNS query that fails sets the one that keeps its unknown answer from
deciding anything. Unlike in Postfix, a reply does not repeat the name or address that it is about.
"""

import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import assert_never

import structlog

from router.addresses import canonical_domain, fold_text, split_address
from smtp_edge.base.dns.client_names import ClientNames, is_hostname
from smtp_edge.base.tables.match_list import list_domain_keys
from smtp_edge.config.values.networks import parse_address
from smtp_edge.features.builtin_sinks.actions import (
    MISCONFIGURED,
    Effects,
    Refusal,
    build_refusal,
    split_action,
    split_status,
)
from smtp_edge.features.builtin_sinks.restrictions import names
from smtp_edge.features.builtin_sinks.restrictions.dns_lists import ERROR_PREFIX, DnsList, reverse_address
from smtp_edge.features.builtin_sinks.restrictions.lists import (
    ACCESS_WORDS,
    DNS_LIST_WORDS,
    LOGIN_WORDS,
    Restriction,
    parse_result,
)
from smtp_edge.features.builtin_sinks.restrictions.lookups import DomainKind, Resolver
from smtp_edge.features.builtin_sinks.restrictions.policy import PolicyService
from smtp_edge.sinks.api import Accept, Client, MatchList, Reject, ServerOut, Tables, TempFail, find_address

log = structlog.get_logger()

Result = Accept | Refusal | None

DEPTH_MAX = 20
"""Most levels of classes and table results that lead to further restrictions. Beyond it the mail is deferred."""
CODES = {
    "access_map": 554, "access_map_defer": 450, "defer": 450, "invalid_hostname": 501, "maps_rbl": 554,
    "multi_recipient_bounce": 550, "non_fqdn": 504, "plaintext": 450, "reject": 554, "relay_domains": 554,
    "unknown_address": 450, "unknown_client": 450, "unknown_hostname": 450,
}  # fmt: skip
"""The default reply codes, named as in Postfix's parameters without `_reject_code` or `_code`."""
TITLES = {
    "client": "Client host", "address": "Client host", "reverse_client": "Unverified Client host",
    "helo": "Helo command", "sender": "Sender address", "recipient": "Recipient address", "relay": "Recipient address",
    "user": "SASL login name", "data": "Data command", "end_of_data": "End-of-data",
}  # fmt: skip
"""For each subject of a restriction and each list, the words with which a refusal begins."""
_REFUSING_ACTIONS = {"REJECT": "access_map", "DEFER": "access_map_defer"}
"""The actions of a table that refuse at once, each with the key of its reply code in `CODES`."""
_CODE = re.compile(r"[45][0-9][0-9]")
_ROUTING = re.compile("[%!@]")
_SENDER_DETAILS = {"1": "7", "2": "8", "3": "7", "4": "7", "5": "0", "6": "7"}
_RECIPIENT_DETAILS = {"7": "3", "8": "2"}
"""How the y of a status X.1.y changes in a reply about a sender or a recipient (RFC 3463 section 3.2)."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The settings of the sink that restrictions consult."""

    classes: Mapping[str, Sequence[Restriction]]
    networks: MatchList
    domains: MatchList
    sender_logins: Tables
    parent_matches: bool
    plus: str
    codes: Mapping[str, int]


@dataclass(slots=True)
class Transaction:
    """What the restrictions have found out and decided about one message, from MAIL on."""

    instance: str = field(default_factory=lambda: secrets.token_hex(8))
    """An id by which a policy service recognises requests about the same message."""
    effects: Effects = field(default_factory=Effects)
    names: ClientNames | None = None
    """The client's host names, once they have been looked up."""


@dataclass(frozen=True, slots=True)
class Request:
    """The recipient or message that is to be judged."""

    client: Client
    sender: str
    recipient: str
    """Empty for a message with several recipients. Restrictions about the recipient then do nothing."""
    recipients_count: int = 0
    """The number of accepted recipients of a message, and 0 at RCPT."""
    size_bytes: int = 0
    unqualified: tuple[str, ...] = ()
    """The subjects whose address counts as not fully qualified, although the listener has completed it."""


class Evaluation:
    """Judges one request. Create a new one for each."""

    def __init__(self, setup: Setup, resolver: Resolver, transaction: Transaction, request: Request) -> None:
        self._setup = setup
        self._resolver = resolver
        self._transaction = transaction
        self._request = request
        self._list = ""
        self._if_permit: Refusal | None = None
        self._if_reject: Refusal | None = None

    async def judge(self, lists: Mapping[str, Sequence[Restriction]]) -> Refusal | None:
        """Run the lists in their order, and return the refusal if there is one. Raises LookupFailed."""
        for name, restrictions in lists.items():
            self._list = name
            self._if_reject = None
            result = await self._run(restrictions, name, 0)
            if isinstance(result, Reject):
                return self._if_reject or result
            if result is not None and not isinstance(result, Accept):
                return result
        return self._if_permit

    async def _run(self, restrictions: Sequence[Restriction], subject: str, depth: int) -> Result:
        """Return the first result of a list. `subject` is what a plain `reject` is said to be about."""
        if depth > DEPTH_MAX:
            return self._give_up(f"restrictions lead to each other more than {DEPTH_MAX} levels deep")
        for restriction in restrictions:
            before = self._if_permit
            result = await self._apply(restriction, subject, depth)
            if restriction.only_warns:
                result = self._only_warn(restriction, result, before)
            if result is not None:
                if not depth and not isinstance(result, Accept):
                    self._log("restrictions.refused", restriction, result)
                return result
        return None

    def _only_warn(self, restriction: Restriction, result: Result, if_permit_before: Refusal | None) -> Accept | None:
        """Log what a restriction after `warn_if_reject` would have refused or deferred, and undo that."""
        refusal = None if isinstance(result, Accept) else result
        if refusal is None and self._if_permit is not if_permit_before:
            refusal = self._if_permit
        if refusal is not None:
            self._log("restrictions.would_refuse", restriction, refusal)
        self._if_permit = if_permit_before
        return result if isinstance(result, Accept) else None

    async def _apply(self, restriction: Restriction, subject: str, depth: int) -> Result:
        """Run one restriction: search its table, ask its DNS list or service, run its class, or make its check."""
        word = restriction.word
        argument = restriction.argument
        match argument:
            case Tables():
                result = await self._search(argument, ACCESS_WORDS[word])
                return None if result is None else await self._act(result, ACCESS_WORDS[word], depth)
            case DnsList():
                return await self._ask_list(argument, DNS_LIST_WORDS[word], permits=word.startswith("permit"))
            case PolicyService():
                try:
                    action = await argument.ask(await self._describe())
                except ServerOut as failure:
                    return self._give_up(str(failure))
                return await self._act(action, subject, depth)
            case None if word in self._setup.classes:
                return await self._run(self._setup.classes[word], subject, depth + 1)
            case None:
                return await self._check(word, subject)
            case _:
                assert_never(argument)

    # -- restrictions without an argument ------------------------------------------------------------------------------

    async def _check(self, word: str, subject: str) -> Result:  # noqa: C901
        """Run a restriction that has no argument. Return None if it does not apply to the request."""
        request = self._request
        client = self._request.client
        match word:
            case "permit":
                return Accept()
            case "reject":
                return self._refuse("reject", "5.7.1", subject, "Access denied")
            case "defer":
                return self._refuse("defer", "4.3.2", subject, "Try again later")
            case "defer_if_permit":
                self._defer_if_permit(self._refuse("defer", "4.7.0", subject, "Try again later"))
            case "defer_if_reject":
                self._defer_if_reject(self._refuse("defer", "4.7.0", subject, "Try again later"))
            case "permit_mynetworks" if await self._setup.networks.matches(client.address):
                return Accept()
            case "permit_sasl_authenticated" if client.user:
                return Accept()
            case "permit_auth_destination" if request.recipient and await self._is_own(request.recipient):
                return Accept()
            case "reject_unauth_destination" | "defer_unauth_destination":
                return await self._check_destination(is_deferral=word.startswith("defer"))
            case "reject_plaintext_session" if not client.tls:
                return build_refusal(self._setup.codes["plaintext"], "4.7.1", "Session encryption is required")
            case "reject_multi_recipient_bounce" if not request.sender and request.recipients_count > 1:
                return self._refuse("multi_recipient_bounce", "5.5.3", subject, "Multi-recipient bounce")
            case "reject_invalid_helo_hostname" | "reject_non_fqdn_helo_hostname" | "reject_unknown_helo_hostname":
                return await self._check_helo(word)
            case "reject_non_fqdn_sender" | "reject_non_fqdn_recipient":
                return self._check_qualified(word.rpartition("_")[2])
            case "reject_unknown_sender_domain" | "reject_unknown_recipient_domain":
                return await self._check_domain(word.split("_")[2])
            case "reject_unknown_client_hostname" | "reject_unknown_reverse_client_hostname":
                return await self._check_client_name(reverse="reverse" in word)
            case _ if word in LOGIN_WORDS:
                return await self._check_login(word.split("_")[1])
        return None

    async def _is_own(self, recipient: str) -> bool:
        """Return True if a recipient is in one of the sink's `domains` and hides no other destination."""
        local, _, domain = split_address(recipient)
        return not domain or (not _ROUTING.search(local) and await self._setup.domains.matches(domain))

    async def _check_destination(self, *, is_deferral: bool) -> Result:
        """Refuse a recipient outside the sink's `domains`, and with `is_deferral` only for now."""
        recipient = self._request.recipient
        if not recipient or await self._is_own(recipient):
            return None
        code = self._setup.codes["relay_domains"]
        return build_refusal(400 + code % 100 if is_deferral else code, "5.7.1", "Relay access denied")

    async def _check_helo(self, word: str) -> Result:
        """Refuse a HELO name that is invalid, not fully qualified, or not in the DNS, whichever `word` asks for."""
        helo = self._request.client.helo
        if names.is_literal(helo):
            return None
        if helo.startswith("["):
            return self._refuse("invalid_hostname", "5.5.2", "helo", "invalid ip address")
        if "invalid" in word:
            valid = is_hostname(helo) or parse_address(helo) is not None
            return None if valid else self._refuse("invalid_hostname", "5.5.2", "helo", "Invalid name")
        if "fqdn" in word:
            valid = names.is_qualified(helo)
            return None if valid else self._refuse("non_fqdn", "5.5.2", "helo", "need fully-qualified hostname")
        try:
            if is_hostname(helo) and await self._resolver.classify(helo) is not DomainKind.UNKNOWN:
                return None
        except ServerOut as failure:
            self._defer_for_dns(failure, "4.7.1", "helo")
            return None
        return self._refuse("unknown_hostname", "4.7.1", "helo", "Host not found")

    def _check_qualified(self, subject: str) -> Result:
        """Refuse the sender or the recipient, as `subject` says, if its domain is missing or not fully qualified."""
        address = self._get_address(subject)
        domain = canonical_domain(split_address(address)[2])
        is_whole = domain.startswith("[") or names.is_qualified(domain)
        if not address or (is_whole and subject not in self._request.unqualified):
            return None
        is_postmaster = not domain or (is_whole and address.lower().startswith("postmaster@"))
        if subject == "recipient" and is_postmaster:
            return None  # every server must accept <postmaster> (RFC 5321 section 4.5.1)
        return self._refuse("non_fqdn", "5.5.2", subject, "need fully-qualified address")

    async def _check_domain(self, subject: str) -> Result:
        """Refuse the sender or the recipient if its domain is not in the DNS, or declares that it takes no mail."""
        domain = canonical_domain(split_address(self._get_address(subject))[2])
        is_sender = subject == "sender"
        if not domain or domain.startswith("[") or await self._setup.domains.matches(domain):
            return None
        status = "4.1.8" if is_sender else "4.1.2"
        try:
            kind = await self._resolver.classify(domain)
        except ServerOut as failure:
            self._defer_for_dns(failure, status, subject)
            return None
        if kind is DomainKind.NULL_MX:  # RFC 7505 section 4
            code, status = (550, "5.7.27") if is_sender else (556, "5.1.10")
            return self._refuse(code, status, subject, "Domain does not accept mail (nullMX)")
        if kind is DomainKind.KNOWN:
            return None
        return self._refuse("unknown_address", status, subject, "Domain not found")

    async def _check_client_name(self, *, reverse: bool) -> Result:
        """Refuse a client without a verified host name, or with `reverse` one that has not even a PTR record."""
        client_names = await self._find_names()
        if client_names.reverse if reverse else client_names.verified:
            return None
        status, text = ("4.7.1", "reverse hostname") if reverse else ("4.7.25", "hostname")
        return self._refuse(
            450 if client_names.failed else "unknown_client", status, "client", f"cannot find your {text}"
        )

    async def _check_login(self, kind: str) -> Result:
        """Compare the login with the owners of the sender. `kind` is the second word of the restriction."""
        setup = self._setup
        sender = self._request.sender
        user = self._request.client.user
        if not sender or kind == ("unauthenticated" if user else "authenticated"):
            return None
        owners = await find_address(setup.sender_logins, sender, plus=setup.plus, local=setup.domains)
        if owners is None and (not user or kind == "known"):
            return None
        if user and owners is not None and fold_text(user) in fold_text(owners.value).replace(",", " ").split():
            return None
        return self._refuse(553, "5.7.1", "sender", "not owned by this user" if user else "not logged in")

    # -- tables and policy services ------------------------------------------------------------------------------------

    async def _search(self, tables: Tables, subject: str) -> str | None:
        """Return the result that an access table has for a subject, or None."""
        setup = self._setup
        client = self._request.client
        if subject in ("client", "reverse_client"):
            return await self._search_client(tables, subject)
        if subject == "helo":
            keys = list_domain_keys(client.helo, parent_matches=setup.parent_matches)
        elif subject == "user":
            keys = [client.user] if client.user else []
        elif subject == "sender" or self._request.recipient:
            keys = names.list_mail_keys(
                self._get_address(subject), plus=setup.plus, parent_matches=setup.parent_matches
            )
        else:
            keys = []
        entry = await tables.find(keys)
        return None if entry is None else entry.value

    async def _search_client(self, tables: Tables, subject: str) -> str | None:
        """Search a table for the client's name, and then for its address."""
        name = ""
        by_name = None
        needs_name = await tables.may_have_names()
        if needs_name:
            name = await self._find_name(subject)
            keys = list_domain_keys(name or "unknown", parent_matches=self._setup.parent_matches)
            by_name = await tables.find(keys)
        if by_name and name:
            return by_name.value
        by_address = await tables.find(names.list_network_keys(self._request.client.address))
        if needs_name and not name and (await self._find_names()).failed:
            by_name = None  # the entry for `unknown` does not apply, because the client may have a name
            action, _ = split_action("" if by_address is None else by_address.value)
            if action != "OK":  # the name might permit or refuse
                self._defer_for_dns(ServerOut("the client's name"), "4.7.25", subject, may_permit=True)
        entry = by_name or by_address
        return None if entry is None else entry.value

    async def _act(self, result: str, subject: str, depth: int) -> Result:
        """Carry out the result of an access table or a policy service, as access(5) describes it."""
        word, text = split_action(result)
        status, reason = split_status(text, "5.7.1")
        status = _fit_status(status, subject)
        is_number = word.isascii() and word.isdigit() and not text
        if word in ("OK", "RELAY") or is_number:
            return Accept()
        if word in _REFUSING_ACTIONS or _CODE.fullmatch(word):
            return self._refuse(_REFUSING_ACTIONS.get(word) or int(word), status, subject, reason or "Access denied")
        if word in ("DEFER_IF_PERMIT", "DEFER_IF_REJECT"):
            defer = self._defer_if_permit if word == "DEFER_IF_PERMIT" else self._defer_if_reject
            defer(self._refuse("access_map_defer", status, subject, reason or "Service unavailable"))
            return None
        if word == "DUNNO" or self._transaction.effects.record(word, text):
            return Accept() if word == "DISCARD" else None
        return await self._run_result(result, subject, depth)

    async def _run_result(self, result: str, subject: str, depth: int) -> Result:
        """Run a result that is no action as a list of further restrictions. A bad one defers the mail."""
        try:
            restrictions = parse_result(result, self._setup.classes)
        except ValueError as error:
            return self._give_up(str(error))
        return await self._run(restrictions, subject, depth + 1) if restrictions else self._give_up("an empty result")

    async def _describe(self) -> dict[str, object]:
        """Return the attributes of a request to a policy service."""
        request = self._request
        client = self._request.client
        client_names = await self._find_names()
        protocol, _, cipher = client.tls.partition(" ")
        return {
            "protocol_state": {"data": "DATA", "end_of_data": "END-OF-MESSAGE"}.get(self._list, "RCPT"),
            "protocol_name": "SMTP" if client.protocol == "SMTP" else "ESMTP",
            "client_address": client.address,
            "client_port": client.port,
            "client_name": client_names.verified or "unknown",
            "reverse_client_name": client_names.reverse or "unknown",
            "server_address": client.local_address,
            "server_port": client.local_port,
            "helo_name": client.helo,
            "sender": request.sender,
            "recipient": request.recipient,
            "recipient_count": request.recipients_count,
            "size": request.size_bytes,
            "instance": self._transaction.instance,
            "sasl_method": "PLAIN" if client.user else "",  # sinks do not learn the mechanism, but services test it
            "sasl_username": client.user,
            "encryption_protocol": protocol,
            "encryption_cipher": cipher,
            **dict.fromkeys(("queue_id", "sasl_sender", "ccert_subject", "ccert_issuer", "ccert_fingerprint"), ""),
        }

    # -- DNS -----------------------------------------------------------------------------------------------------------

    async def _ask_list(self, dns_list: DnsList, subject: str, *, permits: bool) -> Result:
        """Look up the subject in a DNS list, and refuse it if it is listed, or with `permits` accept it."""
        request = self._request
        if permits and request.recipient and not await self._is_own(request.recipient):
            return None  # a third party must not be able to skip reject_unauth_destination
        try:
            label = await self._find_label(subject)
            answers = await self._resolver.ask_list(dns_list, label) if label else []
        except ServerOut as failure:
            # Event restrictions.dns_failed: A DNS lookup for a restriction has failed.
            log.warning("restrictions.dns_failed", list=dns_list.public_name, reason=str(failure))
            deferral = self._refuse(450, "4.7.1", subject, "Temporary DNS failure")
            if permits:
                self._defer_if_reject(deferral)
            else:
                self._defer_if_permit(deferral)
            return None
        if errors := [answer for answer in answers if answer.startswith(ERROR_PREFIX)]:
            # Event restrictions.list_refuses_queries: A DNS list answers with an error code, often because the resolver
            #   is a public one.
            log.warning("restrictions.list_refuses_queries", list=dns_list.public_name, answer=errors[0])
        if not any(map(dns_list.is_listing, answers)):
            return None
        text = f"Service unavailable; {TITLES[subject]} blocked using {dns_list.public_name}"
        return Accept() if permits else build_refusal(self._setup.codes["maps_rbl"], "5.7.1", text)

    async def _find_label(self, subject: str) -> str:
        """Return what is put before the zone of a DNS list, or "" if there is nothing to ask. Raises ServerOut."""
        if subject == "address":
            return reverse_address(self._request.client.address)
        if subject in ("client", "reverse_client"):
            name = await self._find_name(subject)
            if not name and (await self._find_names()).failed:
                raise ServerOut("the client's name")
        else:
            name = self._request.client.helo if subject == "helo" else split_address(self._get_address(subject))[2]
        return canonical_domain(name) if is_hostname(canonical_domain(name)) else ""

    async def _find_name(self, subject: str) -> str:
        """Return the client's verified name for the subject `client`, and otherwise the name in its PTR record."""
        client_names = await self._find_names()
        return client_names.verified if subject == "client" else client_names.reverse

    async def _find_names(self) -> ClientNames:
        """Return the client's host names, which are looked up only once in a transaction."""
        client = self._request.client
        transaction = self._transaction
        if transaction.names is None:
            given = ClientNames(client.name, client.name) if client.name else None  # by the listener, or by XCLIENT
            transaction.names = given or await self._resolver.find_names(client.address)
        return transaction.names

    def _defer_for_dns(self, failure: ServerOut, status: str, subject: str, *, may_permit: bool = False) -> None:
        """Defer the request unless it is refused anyway. With `may_permit`, the answer might have prevented that."""
        log.warning("restrictions.dns_failed", subject=subject, reason=str(failure))
        deferral = self._refuse(450, status, subject, "Temporary DNS failure")
        self._defer_if_permit(deferral)
        if may_permit:
            self._defer_if_reject(deferral)

    # -- replies -------------------------------------------------------------------------------------------------------

    def _defer_if_permit(self, deferral: Refusal) -> None:
        """Have the request deferred if no list refuses it. The first such deferral counts."""
        self._if_permit = self._if_permit or deferral

    def _defer_if_reject(self, deferral: Refusal) -> None:
        """Have a later permanent refusal in the same list replaced by a deferral. The first such deferral counts."""
        self._if_reject = self._if_reject or deferral

    def _get_address(self, subject: str) -> str:
        return self._request.sender if subject == "sender" else self._request.recipient

    def _refuse(self, code: int | str, status: str, subject: str, text: str) -> Refusal:
        """Build a refusal. `code` is a reply code or a key of `CODES`."""
        number = code if isinstance(code, int) else self._setup.codes[code]
        return build_refusal(number, status, f"{TITLES[subject]} rejected: {text}")

    def _give_up(self, reason: str) -> TempFail:
        # Event restrictions.failed: A list could not be evaluated, so the client was told to try again.
        log.error("restrictions.failed", list=self._list, reason=reason)
        return MISCONFIGURED

    def _log(self, event: str, restriction: Restriction, refusal: Refusal) -> None:
        request = self._request
        # Event restrictions.refused: A restriction has refused mail.
        # Event restrictions.would_refuse: A restriction after `warn_if_reject` would have refused mail.
        log.info(
            event,
            list=self._list,
            restriction=restriction.word,
            client=request.client.address,
            sender=request.sender,
            recipient=request.recipient,
            reply=str(refusal.reply),
        )


def _fit_status(status: str, subject: str) -> str:
    """Turn a status X.1.y into the one for the subject, so that one table can serve for senders and recipients."""
    kind, topic, detail = status.split(".")
    if topic != "1":
        return status
    if subject == "sender":
        return f"{kind}.1.{_SENDER_DETAILS.get(detail, detail)}"
    return f"{kind}.1.{_RECIPIENT_DETAILS.get(detail, detail)}" if subject in ("recipient", "relay") else f"{kind}.0.0"
