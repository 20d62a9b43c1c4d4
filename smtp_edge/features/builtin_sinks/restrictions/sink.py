"""The `restrictions` sink: its settings, and the moments at which each list runs.

The lists about the client, HELO, the sender and the recipient all run at RCPT, as with Postfix's default
`smtpd_delay_reject = yes`. The sink can only refuse what the listener would accept, so no permit grants relaying.

Settings: docs/checks.md.
"""

import asyncio
from collections.abc import Mapping, Sequence

from smtp_edge.base.runtime.outside_server import blame_refusal
from smtp_edge.base.tables.file import list_watched
from smtp_edge.features.builtin_sinks.actions import LOOKUP_FAILED, Refusal, has_hold
from smtp_edge.features.builtin_sinks.restrictions.evaluation import CODES, Evaluation, Request, Setup, Transaction
from smtp_edge.features.builtin_sinks.restrictions.lists import Restriction, check_class_name, parse_list
from smtp_edge.features.builtin_sinks.restrictions.lookups import Resolver
from smtp_edge.features.builtin_sinks.restrictions.policy import PolicyService
from smtp_edge.sinks.api import Client, Envelope, LookupFailed, MatchList, Message, Recipient, Sink, Tables, Verdict

TOTAL_S = 28.0
"""The time for all lists together, after which the mail is deferred.

It is below the default time limit of a sink, because repeated timeouts would suspend the sink for all clients, and a
client can make queries about its own domains slow.
"""
_IMPLIED = {name: f"check_{name}_access" for name in ("client", "helo", "sender", "recipient")}
_IMPLIED["relay"] = _IMPLIED["recipient"]

Lists = dict[str, tuple[Restriction, ...]]


class Restrictions(Sink):
    """A sink that runs ordered lists of restrictions. Raises ValueError for bad settings, or OSError.

    Settings:
        client: The first list that runs at each RCPT (`smtpd_client_restrictions`).
        helo: The second list at each RCPT (`smtpd_helo_restrictions`).
        sender: The third list at each RCPT (`smtpd_sender_restrictions`).
        relay: The fourth list at each RCPT (`smtpd_relay_restrictions`).
        recipient: The last list at each RCPT (`smtpd_recipient_restrictions`).
        data: The first list that runs after the final dot (`smtpd_data_restrictions`).
        end_of_data: The second list after the final dot (`smtpd_end_of_data_restrictions`).
        classes: Named lists, which other lists and the results of tables can use (`smtpd_restriction_classes`).
        networks: Networks, files and tables for `permit_mynetworks`.
        domains: Domains, files and tables for which this node is responsible; `.example.org` means the subdomains.
        sender_logins: Tables of the logins that own each sender (`smtpd_sender_login_maps`).
        fqdn_as_given: `reject_non_fqdn_sender` and `reject_non_fqdn_recipient` also refuse an address that the listener
            has completed, as in Postfix.
        parent_matches: The key `example.org` of an access table also matches subdomains; with `false`, `.example.org`
            does.
        plus: The characters between a name and its detail (`recipient_delimiter`).
        codes: Other reply codes, such as `{ unknown_address = 550 }`; the default is 554 for `reject`, `access_map`,
            `maps_rbl` and `relay_domains`, 550 for `multi_recipient_bounce`, 504 for `non_fqdn`, 501 for
            `invalid_hostname`, and 450 for `defer`, `access_map_defer`, `plaintext`, `unknown_address`,
            `unknown_client` and `unknown_hostname`.
        dns_servers: Resolvers; empty = those of `[dns] servers`, or else those of the system.
        policy_timeout_s: Time limit of a request to a policy service, at most 28.
    """

    checks_existence = False
    per_transaction = True

    def __init__(
        self,
        client: Sequence[str] = (),
        helo: Sequence[str] = (),
        sender: Sequence[str] = (),
        relay: Sequence[str] = (),
        recipient: Sequence[str] = (),
        data: Sequence[str] = (),
        end_of_data: Sequence[str] = (),
        classes: Mapping[str, Sequence[str]] = {},
        networks: Sequence[str] = (),
        domains: Sequence[str] = (),
        sender_logins: str | Sequence[str] = (),
        parent_matches: bool = True,
        plus: str = "",
        codes: Mapping[str, int] = {},
        dns_servers: Sequence[str] = (),
        policy_timeout_s: float = 20,
        fqdn_as_given: bool = False,
    ) -> None:
        _check_codes(codes)
        for name in classes:
            check_class_name(name)
        if not 0 < policy_timeout_s <= TOTAL_S:
            raise ValueError(f"policy_timeout_s must be above 0 and at most {TOTAL_S:g}")
        at_rcpt = {"client": client, "helo": helo, "sender": sender, "relay": relay, "recipient": recipient}
        self._at_rcpt = _parse_lists(at_rcpt, classes)
        self._at_data = _parse_lists({"data": data, "end_of_data": end_of_data}, classes)
        if not (self._at_rcpt or self._at_data):
            raise ValueError('a list of restrictions is required, such as sender = ["reject_unknown_sender_domain"]')
        self._setup = Setup(
            {**dict.fromkeys(classes, ()), **_parse_lists(classes, classes)},
            MatchList(networks, "networks"),
            MatchList(domains, "domains"),
            Tables(sender_logins),
            parent_matches,
            plus,
            {**CODES, **codes},
        )
        self._resolver = Resolver(dns_servers)
        self._fqdn_as_given = fqdn_as_given
        self._transaction: Transaction | None = None
        """None until the sink is asked about MAIL or RCPT. Mail from `sendmail` has neither, and is not restricted."""
        lists = (*self._at_rcpt.values(), *self._at_data.values(), *self._setup.classes.values())
        steps = [restriction for restrictions in lists for restriction in restrictions]
        tables = [step.argument for step in steps if isinstance(step.argument, Tables)]
        self.watched_files = list_watched(self._setup.networks, self._setup.domains, self._setup.sender_logins, *tables)
        self.quarantines = has_hold(*tables)
        self.outside_servers = [step.argument.server for step in steps if isinstance(step.argument, PolicyService)]
        for server in self.outside_servers:
            server.timeout_s = policy_timeout_s
        self.setting_warnings = _warn_of_empty_settings(steps, networks, sender_logins)

    async def stop(self) -> None:
        """Stop probing a resolver that has failed."""
        self._resolver.client.server.close()

    async def mail(self, client: Client, envelope: Envelope) -> None:
        """Begin the transaction, so that the lists at DATA run even if this sink is not asked about a recipient."""
        self._transaction = Transaction()

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """Run the lists `client`, `helo`, `sender`, `relay` and `recipient`."""
        transaction = self._transaction = self._transaction or Transaction()  # an earlier sink may have accepted MAIL
        unqualified = envelope.completed if self._fqdn_as_given else ()
        request = Request(client, envelope.sender, recipient.address, unqualified=unqualified)
        return await self._judge(self._at_rcpt, transaction, request)

    async def data(self, message: Message) -> Verdict | None:
        """Run the lists `data` and `end_of_data`, and carry out the actions that concern the whole message."""
        transaction = self._transaction
        if transaction is None:
            return None
        recipients = message.envelope.recipients
        only = recipients[0].address if len(recipients) == 1 else ""
        request = Request(message.client, message.envelope.sender, only, len(recipients), message.size_bytes)
        return await self._judge(self._at_data, transaction, request) or transaction.effects.apply(message)

    async def _judge(self, lists: Lists, transaction: Transaction, request: Request) -> Refusal | None:
        """Run lists of restrictions within `TOTAL_S`. A failed look-up or the end of that time defers the mail."""
        self._resolver.follow(self)
        try:
            async with asyncio.timeout(TOTAL_S):
                return await Evaluation(self._setup, self._resolver, transaction, request).judge(lists)
        except (LookupFailed, TimeoutError) as error:
            blame_refusal(error)
            return LOOKUP_FAILED


def _parse_lists(lists: Mapping[str, Sequence[str]], classes: Mapping[str, object]) -> Lists:
    """Parse lists by their names, and leave out the empty ones. Raises ValueError or OSError."""
    parsed = {}
    for name, items in lists.items():
        try:
            parsed[name] = parse_list(items, classes, _IMPLIED.get(name, ""))
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
    return {name: restrictions for name, restrictions in parsed.items() if restrictions}


def _warn_of_empty_settings(
    steps: Sequence[Restriction], networks: Sequence[str], sender_logins: str | Sequence[str]
) -> list[str]:
    """Return a warning for each restriction that is used although the setting that it consults is empty."""
    words = {step.word for step in steps}
    warnings = []
    if "permit_mynetworks" in words and not networks:
        warnings.append("permit_mynetworks is used, but `networks` is empty")
    if "reject_sender_login_mismatch" in words and not sender_logins:
        warnings.append("reject_sender_login_mismatch is used, but `sender_logins` is empty")
    return warnings


def _check_codes(codes: Mapping[str, int]) -> None:
    if not codes.keys() <= CODES.keys():
        raise ValueError(f"codes must be a table with some of these keys: {', '.join(CODES)}")
    for name, code in codes.items():
        highest = 499 if "defer" in name else 599
        if not 400 <= code <= highest:
            raise ValueError(f"codes.{name} must be a reply code from 400 to {highest}")
