"""Reads the four classes of domains that Postfix accepts mail for from anyone (its ADDRESS_CLASS_README)."""

from dataclasses import dataclass

from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import Domains, read_domains
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError

NAMES = ("mydestination", "virtual_alias_domains", "virtual_mailbox_domains", "relay_domains")


@dataclass(frozen=True, slots=True)
class OwnDomains:
    """The domains of each class. A domain that is in several lists belongs to the first."""

    local: Domains
    alias: Domains
    mailbox: Domains
    relay: Domains
    origin: str
    """The domain of addresses that have none: `myorigin`."""

    @classmethod
    def read(cls, main: Parameters, draft: Draft) -> OwnDomains:
        """Read the lists from the parameters of main.cf."""
        main.take(" ".join(NAMES), "listener.relay_domains, and the routes for these domains")
        main.take("parent_domain_matches_subdomains", "lists and tables match subdomains as they did")
        local, alias, mailbox, relay = (read_domains(main, name, draft) for name in NAMES)
        return cls(local, alias, mailbox, relay, _read_origin(main))

    @property
    def accepted(self) -> list[str]:
        """The domains of all classes, as `relay_domains` takes them."""
        return list(dict.fromkeys([*self.local.items, *self.alias.items, *self.mailbox.items, *self.relay.items]))

    @property
    def named(self) -> list[str]:
        """The domains in which a table's key may be a name alone, such as `root`."""
        return list(dict.fromkeys([self.origin, *self.local.items]))


def _read_origin(main: Parameters) -> str:
    """Return `myorigin` in lower case."""
    main.take("myorigin", "listener.origin_domain")
    if not main["myorigin"].startswith("/"):
        return main["myorigin"].lower()
    try:  # Debian's Postfix reads the name from a file
        words = main.machine.read(main["myorigin"]).split()
        return (words[0] if words else main["myhostname"]).lower()
    except PostfixError as error:
        main.miss("myorigin", f"{error}, so myhostname is used")
        return main["myhostname"].lower()
