"""Translates a whole Postfix instance into the sections and files of a node, and a report about each parameter."""

from pathlib import Path

from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.machine import Machine
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.report import ImportReport
from smtp_edge.tools.postfix_import.topics.addresses import Addresses
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains
from smtp_edge.tools.postfix_import.topics.filters import add_filters, find_content_filters
from smtp_edge.tools.postfix_import.topics.listeners import add_listeners
from smtp_edge.tools.postfix_import.topics.mailboxes import Mailboxes
from smtp_edge.tools.postfix_import.topics.queue import add_queue
from smtp_edge.tools.postfix_import.topics.remainder import account_for_rest
from smtp_edge.tools.postfix_import.topics.routes import Routes


def translate(machine: Machine, folder: Path, root_alias: str = "") -> tuple[Draft, ImportReport]:
    """Translate the configuration for a node in `folder`. Raises PostfixError if Postfix would not start with it.

    `root_alias` is the address that gets the mail for root, unless Postfix has an alias for root.
    """
    draft = Draft(folder)
    report = ImportReport()
    main = Parameters(machine, report)
    draft.update("node", hostname=main["myhostname"])
    main.take("myhostname", "node.hostname")
    if machine.copies is not None and not main.is_set("myhostname"):
        advice = "add the line that `postconf myhostname` prints on the server to main.cf"
        main.miss(
            "myhostname", f"the copies do not say the server's name, so {main['myhostname']} is assumed; {advice}"
        )
    own = OwnDomains.read(main, draft)
    entrances = add_listeners(main, own, draft)
    routes = Routes(main, own, Mailboxes(main, own, root_alias), draft)
    routes.add_all(find_content_filters(entrances))
    Addresses(main, own, routes, draft).add_all(entrances)
    add_filters(main, entrances, draft)
    add_queue(main, own.origin, draft)
    account_for_rest(main)
    return draft, report
