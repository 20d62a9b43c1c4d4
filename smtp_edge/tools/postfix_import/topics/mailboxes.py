"""Works out whether local(8) delivers any mail to mailboxes, or whether aliases forward all of it.

The node cannot write to the mailboxes of accounts, because it does not run as root. It can take `mydestination` only
if no mail ends there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import split_list
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable, find_value
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains
from smtp_edge.tools.postfix_import.topics.next_hops import WAITING

NAMED_MAX = 5
"""Most accounts that a finding names."""
FOR_UNKNOWN_NAMES = ("mailbox_transport_maps", "fallback_transport", "fallback_transport_maps", "luser_relay")
"""The parameters with which local(8) also delivers mail for names that are neither aliases nor accounts."""
FOR_ACCOUNTS = ("home_mailbox", "mail_spool_directory", "mailbox_command", "mailbox_command_maps")
"""The parameters that say how local(8) delivers to the mailbox of an account."""
SEE_PAGE = 'see "Local mail" in `smtpmesh docs postfix`'


def explain_mailboxes(main: Parameters, own: OwnDomains) -> str:
    """Return which mail local(8) keeps on this machine, with advice. Return an empty string if it keeps none."""
    waits = f"waits in the queue for the smart host {WAITING}"
    accounts = main.machine.list_accounts()
    if any(main[name] for name in FOR_UNKNOWN_NAMES) or own.local.hidden:
        return f"mail for these domains that no alias forwards {waits}; {SEE_PAGE}"
    names = _list_mailboxes(main, own, accounts or {"root": ""})
    if not names:
        unknown = f"the copies lack /etc/passwd, so accounts may have mailboxes; their mail {waits}; add that file"
        return "" if accounts else unknown
    shown = names if len(names) <= NAMED_MAX else [*names[:NAMED_MAX], f"{len(names) - NAMED_MAX} more accounts"]
    listed = " and ".join(filter(None, [", ".join(shown[:-1]), shown[-1]]))
    return (
        f"mail for {listed} goes to mailboxes of this machine, which the node cannot write, so it {waits}. If nobody "
        f"reads mail here, give each an alias such as `{names[0]}: you@example.org` and import again; otherwise use "
        f"LMTP or Maildir. For the commands, {SEE_PAGE}"
    )


def check_forward_files(main: Parameters, own: OwnDomains) -> None:
    """Report the .forward files that local(8) obeys before it passes mail to `mailbox_transport`."""
    if main.machine.copies is not None or not main["forward_path"]:
        return
    accounts = main.machine.list_accounts()
    files = (f"{accounts[name]}/.forward" for name in _list_mailboxes(main, own, accounts))
    if found := list(dict.fromkeys(filter(main.machine.locate, files))):
        main.miss("forward_path", f"the node does not read files such as {found[0]}; move their addresses to aliases")


def _list_mailboxes(main: Parameters, own: OwnDomains, accounts: Mapping[str, str]) -> list[str]:
    """Return the accounts whose mailbox can get mail. An alias in a database is not known, and counts as missing."""
    aliases, virtual = list(_open(main, "alias_maps")), list(_open(main, "virtual_alias_maps"))
    domains = own.local.names

    def list_local(value: str) -> list[str]:
        """Return the names among the targets of an alias that are in a local domain."""
        addresses = (word.strip('<>"').lower().partition("@") for word in split_list(value))
        return [name for name, _, domain in addresses if (domain or own.origin) in domains]

    def is_forwarded(account: str) -> bool:
        """Return False if an account has no alias, or one that leads back to it, which means its mailbox."""
        value = find_value(aliases, account)
        if value is None:
            values = [find_value(virtual, f"{account}@{domain}", account, f"@{domain}") for domain in domains]
            is_virtual = all(item is not None and not list_local(item) for item in values)
            return is_virtual and account not in targets  # local(8) does not look up its targets in virtual tables
        reached, waiting = set[str](), list_local(value)
        while waiting:
            if (name := waiting.pop()) not in reached:
                reached.add(name)
                waiting += list_local(find_value(aliases, name) or "")
        return account not in reached and account not in split_list(value.lower())

    written = ",".join(value for table in aliases for value in (table.entries or {}).values())
    targets = set(list_local(written))
    direct = {word[1:].lower() for word in split_list(written) if word.startswith("\\")}
    return [name for name in accounts if name in direct or not is_forwarded(name)]


def _open(main: Parameters, name: str) -> Iterator[Table]:
    finder = TableFinder(main, name, None)
    for word in main.words(name):
        try:
            yield finder.open_aliases(word) if name == "alias_maps" else finder.open(word)
        except Unusable:  # the topic of addresses reports it
            continue
