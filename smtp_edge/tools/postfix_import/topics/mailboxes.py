"""Works out which mail local(8) delivers to mailboxes, and adds the aliases that make most mailboxes unnecessary.

The node cannot write to the mailboxes of accounts, because it does not run as root. Nobody reads those of system
accounts, so their mail follows root's alias. The import can take `mydestination` if no other mail ends in a mailbox.
"""

import re
from collections.abc import Iterable, Iterator

from smtp_edge.config.own_classes import NOT_IMPORTED
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import split_list
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable, find_value
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains

NAMED_MAX = 5
"""Most accounts that a finding names."""
IDS_OF_PEOPLE = range(1000, 60_001)
"""The user ids between UID_MIN and UID_MAX of login.defs(5), as Debian and RHEL set them."""
REQUIRED_NAMES = ("postmaster", "mailer-daemon")
"""The local names that Postfix accepts even if they have no alias."""
FOR_UNKNOWN_NAMES = ("mailbox_transport_maps", "fallback_transport", "fallback_transport_maps", "luser_relay")
"""The parameters with which local(8) also delivers mail for names that are neither aliases nor accounts."""
FOR_ACCOUNTS = ("home_mailbox", "mail_spool_directory", "mailbox_command", "mailbox_command_maps")
"""The parameters that say how local(8) delivers to the mailbox of an account."""
SEE_PAGE = 'see "Local mail" in `smtpmesh docs postfix`'
ROOT_OPTION = "--root-alias"
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)


class Mailboxes:
    """The mailboxes of the machine's accounts. `root_alias` is the address for root's mail if root has no alias."""

    def __init__(self, main: Parameters, own: OwnDomains, root_alias: str) -> None:
        self._main = main
        self._own = own
        self._root_alias = root_alias
        self._accounts = main.machine.list_accounts()
        self._added: dict[str, str] = {}
        """The aliases that the node has in addition to those of Postfix."""
        self.added_tables: list[str] = []
        """The name of the table with the added aliases, if there are any."""

    @property
    def takes_unknown_names(self) -> bool:
        """True if local(8) also delivers mail for names that are neither aliases nor accounts."""
        return any(self._main[name] for name in FOR_UNKNOWN_NAMES)

    def add_aliases(self, domain: str, draft: Draft) -> None:
        """Plan a table that forwards the mail of system accounts to root. `domain` is one of `mydestination`."""
        main = self._main
        aliases = list(_open(self._main, "alias_maps"))
        if find_value(aliases, "root") is None and "root" in self._list_kept():
            draft.needs_root_alias = not self._root_alias
            self._added = {"root": self._root_alias} if self._root_alias else {}
        if self._root_alias and not self._added:
            main.report.differ(ROOT_OPTION, "it is not used, because root has an alias.")
        system = [name for name in self._list_kept() if self._is_system_account(name)]
        readers = {"root", *_follow_alias("root", self._open_aliases(), self._own)}
        for name in (*system, *REQUIRED_NAMES):
            if name not in readers and _PLAIN_NAME.fullmatch(name) and find_value(aliases, name) is None:
                self._added[name] = f"root@{domain}"
        if self._added:
            file = draft.add_file("system.aliases", "".join(f"{name}: {to}\n" for name, to in self._added.items()))
            self.added_tables = [f"aliases:{draft.folder / file}"]
            why = f"mail for today's system accounts goes where that for root goes; the node's file {file} lists them."
            main.report.differ("mydestination", why)

    def explain(self) -> str:
        """Return which mail local(8) keeps on this machine, with advice. Return an empty string if it keeps none."""
        waits = f"waits in the queue for the smart host {NOT_IMPORTED}"
        if self.takes_unknown_names or self._own.local.hidden:
            return f"mail for these domains that no alias forwards {waits}; {SEE_PAGE}"
        names = self._list_kept()
        if not names:
            unknown = f"the copies lack /etc/passwd, so accounts may have mailboxes; their mail {waits}; add that file"
            return "" if self._accounts else unknown
        shown = names if len(names) <= NAMED_MAX else [*names[:NAMED_MAX], f"{len(names) - NAMED_MAX} more accounts"]
        listed = " and ".join(filter(None, [", ".join(shown[:-1]), shown[-1]]))
        advice = f"give each an alias such as `{names[-1]}: you@example.org` in /etc/aliases"
        if names == ["root"] and find_value(self._open_aliases(), "root") is None:
            advice = f"add `{ROOT_OPTION} you@example.org`"
        return (
            f"mail for {listed} goes to mailboxes of this machine, which the node cannot write, so it {waits}. If "
            f"nobody reads mail here, {advice} and import again; otherwise use LMTP or Maildir ({SEE_PAGE})"
        )

    def list_account_tables(self) -> list[str]:
        """Return transport tables that leave the mail for accounts, also for later ones, to the routes."""
        signs = re.escape(self._main["recipient_delimiter"])
        copied = [f"{name}=ok" for name in self._list_kept() if _PLAIN_NAME.fullmatch(name)]
        sources = ["unix:passwd.byname"]
        if copied and self._main.machine.copies is not None:  # the node's machine may not have them yet
            sources.append(f"inline:{{{', '.join(copied)}}}")
        return [f"pipemap:{{regexp:{{{{/^([^@{signs}]+)/ $1}}}}, {source}, static:DUNNO}}" for source in sources]

    def check_forward_files(self) -> None:
        """Report the .forward files that local(8) obeys for the accounts without an alias."""
        main = self._main
        if main.machine.copies is not None or not main["forward_path"]:
            return
        names = _list_mailboxes(main, self._own, self._accounts, list(_open(main, "alias_maps")))
        files = (f"{self._accounts[name].home}/.forward" for name in names if name != "root" or name not in self._added)
        file = next(filter(main.machine.locate, files), None)
        if file is not None:
            main.miss("forward_path", f"the node does not read files such as {file}; move their addresses to aliases")

    def _is_system_account(self, name: str) -> bool:
        return name in self._accounts and self._accounts[name].user_id not in IDS_OF_PEOPLE

    def _open_aliases(self) -> list[Table]:
        """Return the tables of `alias_maps`, and one with the aliases that were added so far."""
        return [*_open(self._main, "alias_maps"), Table("", "aliases", self._added, self._added.get)]

    def _list_kept(self) -> list[str]:
        """Return the accounts whose mail still ends in a mailbox. If the accounts are unknown, only root is checked."""
        return _list_mailboxes(self._main, self._own, self._accounts or ["root"], self._open_aliases())


def _list_local(value: str, own: OwnDomains) -> list[str]:
    """Return the names among the targets of an alias that are in a local domain."""
    addresses = (word.strip('<>"').lower().partition("@") for word in split_list(value))
    return [name for name, _, domain in addresses if (domain or own.origin) in own.local.names]


def _follow_alias(name: str, aliases: list[Table], own: OwnDomains) -> set[str]:
    """Return the local names to which an alias leads, directly or through other aliases."""
    reached: set[str] = set()
    waiting = [name]
    while waiting:
        new_names = set(_list_local(find_value(aliases, waiting.pop()) or "", own)) - reached
        reached |= new_names
        waiting += new_names
    return reached


def _list_mailboxes(main: Parameters, own: OwnDomains, accounts: Iterable[str], aliases: list[Table]) -> list[str]:
    """Return the accounts whose mailbox can get mail. An alias in a database is not known, and counts as missing."""
    virtual = list(_open(main, "virtual_alias_maps"))
    written = ",".join(value for table in aliases for value in (table.entries or {}).values())
    # local(8) does not look up its targets in virtual tables. The node does, which for root is what is wanted.
    targets = set(_list_local(written, own)) - {"root"}
    direct = {word[1:].lower() for word in split_list(written) if word.startswith("\\")}

    def is_forwarded(account: str) -> bool:
        """Return False if an account has no alias, or one that leads back to it, which means its mailbox."""
        if (value := find_value(aliases, account)) is not None:
            return account not in {*_follow_alias(account, aliases, own), *split_list(value.lower())}
        values = [find_value(virtual, f"{account}@{domain}", account, f"@{domain}") for domain in own.local.names]
        return account not in targets and all(item is not None and not _list_local(item, own) for item in values)

    return [name for name in accounts if name in direct or not is_forwarded(name)]


def _open(main: Parameters, name: str) -> Iterator[Table]:
    """Yield the tables of a parameter that can be used, and skip the others without a finding."""
    finder = TableFinder(main, name, None)
    for word in main.words(name):
        try:
            yield finder.open_aliases(word) if name == "alias_maps" else finder.open(word)
        except Unusable:  # the topic of addresses reports it
            continue
