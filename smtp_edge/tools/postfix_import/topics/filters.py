"""Translates what inspects mail apart from the restrictions: header checks, milters, postscreen and trusted proxies.

A check that the node cannot make closes the listener, so that no mail passes which Postfix would have stopped.
"""

import re
from collections.abc import Sequence
from typing import get_args

from smtp_edge.config.sections.listeners import SENDMAIL, ReceivedWord
from smtp_edge.config.values.table_names import strip_braces
from smtp_edge.features.builtin_sinks.actions import split_action
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import read_fixed_networks, read_networks
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import split_list
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable, find_value
from smtp_edge.tools.postfix_import.topics.listeners import Entrance

POSTSCREEN_PRIORITY = 100
"""The lists of postscreen(8) judge a client before the restrictions do."""
HEADER_PRIORITY = 1000
"""Header checks run before addresses are rewritten, as in cleanup(8)."""
MILTER_PRIORITY = 20000
"""The priority of the first milter. Milters see the message after addresses are rewritten."""
OUTGOING_PRIORITY = 29000
"""`smtp_header_checks` run after the milters, because Postfix applies them when it delivers."""
CLOSING_IN_SMTPD = ("smtpd_tls_req_ccert", "smtpd_command_filter", "smtpd_milter_maps")
"""Parameters of smtpd(8) that can stop mail and have no translation. Switching one on closes the listener."""
CLOSING_IN_CLEANUP = (
    "message_reject_characters", "strict_7bit_headers", "strict_8bitmime", "strict_8bitmime_body",
    "strict_mime_encoding_domain", "relocated_maps", "defer_transports",
)  # fmt: skip
"""The parameters of that kind that apply to all mail, also to that from `sendmail`."""
STOPPING_ACTIONS = ("REJECT", "DISCARD", "HOLD", "REDIRECT", "FILTER")
"""The actions of header and body checks that keep a message from its recipients."""
_MILTER_FAILURES = {"accept": "accept", "tempfail": None, "quarantine": "quarantine"}
"""The `on_failure` of a sink for each `milter_default_action`. None stands for the default, which defers the mail."""
_RULE_FOR_ANY_CLIENT = re.compile(r"/\^?Received:?(?: ?from ?)?(?:\.\*(?: ?with \w+ ?)?)?/", re.IGNORECASE)
"""Matches the patterns for a Received field that depend on nothing but the protocol."""
_DNS_SITE = re.compile(r"(?P<list>[^*]+)(?:\*(?P<weight>-?\d{1,9}))?")
"""Matches an item of `postscreen_dnsbl_sites`, such as `list.example.org*2`."""


def add_filters(main: Parameters, entrances: Sequence[Entrance], draft: Draft) -> None:
    """Add the sinks for all listeners."""
    for entrance in entrances:
        if entrance.restrictions is not None:
            _close_if_switched_on(entrance.server, CLOSING_IN_SMTPD, entrance.names, draft)
        _close_if_switched_on(entrance.cleanup, CLOSING_IN_CLEANUP, entrance.names, draft)
        if not entrance.omits("no_header_body_checks"):
            _add_header_checks(entrance, draft)
        if not entrance.omits("no_milters"):
            _add_milters(entrance, draft)
        if entrance.postscreen is not None:
            _add_postscreen(entrance.postscreen, entrance.names, draft)
        if entrance.restrictions is not None:
            _add_proxies(entrance, draft)
    _add_outgoing_checks(main, draft)
    _check_submitters(main, draft)


def find_content_filters(entrances: Sequence[Entrance]) -> dict[str, tuple[Parameters, str]]:
    """Return the parameter that names the content filter of each listener that has one."""
    filters: dict[str, tuple[Parameters, str]] = {}
    for entrance in entrances:
        entrance.server.take("content_filter smtpd_proxy_filter", "which listeners send their mail to a filter")
        names = ("smtpd_proxy_filter", "content_filter") if entrance.restrictions else ("content_filter",)
        if name := next((name for name in names if entrance.server[name]), ""):
            filters |= dict.fromkeys(entrance.names, (entrance.server, name))
    return filters


def _close(parameters: Parameters, name: str, why: str, listeners: Sequence[str], draft: Draft) -> None:
    """Report that the parameter `name` was not taken, and stop the mail of some listeners, or of all."""
    parameters.miss(name, f"{why}, so an [[access]] rule defers all mail until you remove it")
    draft.close(name, listeners)


def _close_if_switched_on(parameters: Parameters, names: Sequence[str], listeners: Sequence[str], draft: Draft) -> None:
    """Close the listeners for each of these parameters, which have no translation, that has an effect."""
    for name in names:
        parameters.skip(name, "it is switched off")
        if parameters[name].lower() not in ("", "no") and not _is_empty(parameters, name):
            _close(parameters, name, "the node has no equivalent", listeners, draft)


def _check_submitters(main: Parameters, draft: Draft) -> None:
    """Hold the mail from `sendmail` unless every user of the machine could use that command."""
    name = "authorized_submit_users"
    main.skip(name, "every user may use `sendmail`")
    if not main[name].startswith("static:"):
        advice = "give the drop folder the mode 3730, add these users to its group, and remove the sink that holds it"
        main.miss(name, f"mail from `sendmail` is held; {advice}")
        draft.close(name, [SENDMAIL])


def _is_empty(parameters: Parameters, name: str) -> bool:
    """Return True if a parameter names tables that have no entries, as distributions ship them."""
    try:
        return all(table.entries == {} for table in TableFinder(parameters, name, None).open_all())
    except Unusable:
        return False


def open_tables(parameters: Parameters, name: str, listeners: Sequence[str], draft: Draft) -> list[Table]:
    """Open the tables of a parameter. If one cannot be used, report that and close the listeners, or all."""
    try:
        return TableFinder(parameters, name, draft).open_all()
    except Unusable as error:
        _close(parameters, name, str(error), listeners, draft)
        return []


def list_actions(tables: Sequence[Table]) -> set[str]:
    """Return the actions in tables of checks. A table whose content is unknown is taken to refuse mail."""
    results: list[str] = []
    for table in tables:
        if table.entries is None:
            results.append("REJECT")
        else:
            results += table.entries.values()
    return {word.upper() for result in results for word in result.split()[:1]}


def _check_unsupported(parameters: Parameters, name: str, why: str, listeners: Sequence[str], draft: Draft) -> None:
    """Report tables of checks that the node does not apply, and close the listeners if they could stop mail."""
    actions = list_actions(open_tables(parameters, name, listeners, draft))
    parameters.skip(name, "it has no rule with an effect")
    if actions.intersection(STOPPING_ACTIONS):
        _close(parameters, name, why, listeners, draft)
    elif actions - {"DUNNO", "OK"}:
        parameters.miss(name, why)


def _add_header_checks(entrance: Entrance, draft: Draft) -> None:
    """Add the `header_checks` sink for some listeners, and report the checks that it cannot make."""
    cleanup = entrance.cleanup
    names = entrance.names
    _check_unsupported(cleanup, "body_checks", "the node does not check bodies (use a milter)", names, draft)
    tables = open_tables(cleanup, "header_checks", names, draft)
    mime = tables
    if cleanup["mime_header_checks"] != cleanup["header_checks"]:
        mime = open_tables(cleanup, "mime_header_checks", names, draft)
    nested = "nested_header_checks"
    if cleanup[nested] not in ("", cleanup["header_checks"], cleanup["mime_header_checks"]):
        _check_unsupported(cleanup, nested, "attached messages are checked with mime_header_checks", names, draft)
    elif cleanup[nested] not in ("", cleanup["mime_header_checks"]):
        cleanup.miss(nested, "attached messages are checked with mime_header_checks")
    if not tables and not mime:
        cleanup.skip(f"header_checks mime_header_checks {nested}", "it is empty")
        return
    cleanup.take(f"header_checks mime_header_checks {nested}", "the header_checks sink")
    if "FILTER" in list_actions([*tables, *mime]):
        cleanup.miss("header_checks", "mail for which a table says FILTER is deferred")
    _check_received(cleanup, "header_checks", tables, names, draft)
    settings: dict[str, object] = {
        "tables": [table.name for table in tables],
        "mime_tables": [table.name for table in mime],
    }
    settings |= _describe_strangers(tables)
    draft.add_sink(
        "From header_checks.", {"use": "header_checks", "priority": HEADER_PRIORITY, "with": settings}, names
    )


def _describe_strangers(tables: Sequence[Table]) -> dict[str, object]:
    """Return the setting with which tables may change the From address of any client's mail, as in Postfix."""
    return {"strangers": True} if {"REPLACE", "PREPEND"} & set(list_actions(tables)) else {}


def _check_received(
    parameters: Parameters, name: str, tables: Sequence[Table], listeners: Sequence[str], draft: Draft
) -> None:
    """Translate or report rules for the Received field that Postfix itself adds, because sinks do not see the node's.

    The rules apply to `listeners`, or to all if none is given. Rules that remove the field whatever the client become
    `omit_received`. Others that edit it are there to hide clients, so they become `hide_clients`.
    """
    results = _try_received_fields(parameters["myhostname"], tables, listeners)
    actions = set(results.values()) - {"DUNNO", "OK"}
    if actions and actions <= {"IGNORE", "STRIP"} and _are_for_any_client(tables):
        _omit_received([word for word, action in results.items() if action in actions], listeners, draft)
    elif actions & {"IGNORE", "STRIP", "REPLACE"}:
        parameters.miss(name, "the node's own Received field stays, but hide_clients keeps trusted clients out of it")
        for listener in draft.select("listener"):
            if not listeners or listener.values["name"] in listeners:
                listener.values["hide_clients"] = True
    elif actions.intersection(STOPPING_ACTIONS):
        _close(parameters, name, "the node's own Received field is not checked", listeners, draft)
    elif actions:
        parameters.miss(name, "the node's own Received field is not checked")


def _try_received_fields(hostname: str, tables: Sequence[Table], listeners: Sequence[str]) -> dict[str, str]:
    """Return the action of the tables for each kind of Received field that Postfix adds at some listeners, or at all.

    The kinds are the words of `omit_received`: the protocols such as ESMTPSA, and `sendmail`.
    """
    by = f"by {hostname} (Postfix"
    start = f"Received: from a.example (a.example [192.0.2.1])\n\t{by}) with"
    fields = {word: f"{start} {word} id 1" for word in get_args(ReceivedWord)}
    fields[SENDMAIL] = f"Received: {by}, from userid 0)\n\tid 1"
    if SENDMAIL in listeners:
        fields = {SENDMAIL: fields[SENDMAIL]}
    elif listeners:
        del fields[SENDMAIL]
    actions = {}
    for word, field in fields.items():
        action, _ = split_action(find_value(tables, field) or "DUNNO")
        actions[word] = action
    return actions


def _are_for_any_client(tables: Sequence[Table]) -> bool:
    """Return True if the tables have rules for Received fields, and none of these depends on the client."""
    patterns = [pattern for table in tables for pattern in table.entries or ()]
    for_received = [pattern for pattern in patterns if "received" in pattern.lower()]
    return bool(for_received) and all(map(_RULE_FOR_ANY_CLIENT.fullmatch, for_received))


def _omit_received(words: Sequence[str], listeners: Sequence[str], draft: Draft) -> None:
    """Add words to `omit_received` of some listeners, or of all. `sendmail` takes its settings from the first."""
    for number, listener in enumerate(draft.select("listener")):
        is_meant = not listeners or listener.values["name"] in listeners
        added = []
        for word in words:
            applies = number == 0 if word == SENDMAIL else is_meant
            if applies:
                added.append(word)
        if added:
            listener.values["omit_received"] = list(dict.fromkeys([*listener.values.get("omit_received", ()), *added]))


def _add_outgoing_checks(main: Parameters, draft: Draft) -> None:
    """Add a `header_checks` sink for `smtp_header_checks`, which Postfix applies to the mail that it sends."""
    name = "smtp_header_checks"
    if tables := open_tables(main, name, (), draft):
        main.take(name, "a header_checks sink, which runs when the mail arrives")
        _check_received(main, name, tables, (), draft)
        if any("protocol" in host.values for host in draft.select("smart_host")):
            main.miss(name, "it also applies to mail that is delivered by LMTP")
        values = {"use": "header_checks", "name": "outgoing-headers", "priority": OUTGOING_PRIORITY}
        settings = {"tables": [table.name for table in tables], "own_mail": True} | _describe_strangers(tables)
        draft.add_sink(f"From {name}.", values | {"with": settings})


def _add_milters(entrance: Entrance, draft: Draft) -> None:
    """Add a `milter` sink for each milter that sees the mail of some listeners."""
    if entrance.restrictions is not None:
        parameters = entrance.server
        name = "smtpd_milters"
    else:
        parameters = entrance.cleanup
        name = "non_smtpd_milters"
    parameters.skip(f"{name} milter_default_action", "there are no milters")
    for number, word in enumerate(parameters.words(name)):
        address, options = _parse_milter(word)
        action = options.get("default_action", parameters["milter_default_action"]).lower()
        parameters.take(f"{name} milter_default_action", "the milter sinks")
        if action not in _MILTER_FAILURES:
            parameters.miss("milter_default_action", "mail is deferred, and not refused, while a milter fails")
        kind, _, path = address.partition(":")
        values = {
            "use": "milter",
            "priority": MILTER_PRIORITY + number,
            "on_failure": _MILTER_FAILURES.get(action),
            "with": {"address": f"unix:{parameters.resolve_socket(path)}" if kind in ("unix", "local") else address},
        }
        draft.add_sink(f"From {name}.", values, entrance.names)
        listeners = (item.values for item in draft.select("listener") if item.values["name"] in entrance.names)
        macro = "milter_macro_daemon_name"
        if parameters.is_set(macro) and any(item["allow_networks"] for item in listeners):
            parameters.miss(
                macro, "milters get the listener's name; rename the listener if they sign mail by that name"
            )
        _check_unsupported(
            entrance.cleanup, "milter_header_checks", "what milters add is not checked", entrance.names, draft
        )


def _parse_milter(word: str) -> tuple[str, dict[str, str]]:
    """Return the address and the options of a milter, such as `{inet:host:8891, default_action=accept}`."""
    address, *settings = split_list(re.sub(r"\s*=\s*", "=", strip_braces(word))) or [""]
    options = {}
    for setting in settings:
        key, _, value = setting.partition("=")
        options[key] = value
    return address, options


def _add_postscreen(postscreen: Parameters, listeners: Sequence[str], draft: Draft) -> None:
    """Add a `restrictions` sink with the access list and the DNS lists of postscreen(8)."""
    name = "postscreen_access_list"
    older_action = "postscreen_blacklist_action"
    action = older_action if postscreen.is_set(older_action) else "postscreen_denylist_action"
    steps = _convert_access_list(postscreen, action, draft)
    lists = _convert_dns_sites(postscreen)
    parameters = f"{name} {action} postscreen_dnsbl_action postscreen_dnsbl_sites postscreen_dnsbl_threshold"
    postscreen.skip(parameters, "postscreen refuses nobody with it")
    if lists or set(steps) - {"permit", "permit_mynetworks"}:
        postscreen.take(parameters, "a restrictions sink")
        settings = {"client": steps + lists, "networks": read_networks(postscreen, "mynetworks", draft)}
        values = {"use": "restrictions", "name": "postscreen", "priority": POSTSCREEN_PRIORITY, "with": settings}
        draft.add_sink("The lists of postscreen.", values, listeners)


def _convert_access_list(postscreen: Parameters, action: str, draft: Draft) -> list[str]:
    """Return the restrictions for `postscreen_access_list`. The parameter `action` says if `reject` is enforced."""
    finder = TableFinder(postscreen, "postscreen_access_list", draft)
    steps = []
    for word in postscreen.words("postscreen_access_list"):
        if word.lower() in ("permit_mynetworks", "permit"):
            steps.append(word.lower())
        elif word.lower() == "reject":
            if postscreen[action] != "ignore":
                steps.append("reject")
        else:
            steps.append(f"check_client_access {finder.name_one(word, 'mail that reaches it is deferred')}")
            if postscreen[action] == "ignore":
                postscreen.miss(action, "clients that the access list rejects are refused, and not only logged")
    return steps


def _convert_dns_sites(postscreen: Parameters) -> list[str]:
    """Return the restrictions for `postscreen_dnsbl_sites`. There are none if Postfix only logs listed clients."""
    if postscreen["postscreen_dnsbl_action"] == "ignore":
        return []
    steps = []
    for word in postscreen.words("postscreen_dnsbl_sites"):
        site = _DNS_SITE.fullmatch(word)
        weight = int(site["weight"] or 1) if site else 0
        if site and weight > 0:
            steps.append(f"reject_rbl_client {site['list']}")
        if weight < postscreen.number("postscreen_dnsbl_threshold"):
            why = "lists are not weighed: each one with a positive weight refuses alone, and the others are left out"
            postscreen.miss("postscreen_dnsbl_sites", why)
    return steps


def _add_proxies(entrance: Entrance, draft: Draft) -> None:
    """Add the `xclient` sink, which has one list of networks for both XCLIENT and XFORWARD."""
    smtpd = entrance.server
    xclient = "smtpd_authorized_xclient_hosts"
    xforward = "smtpd_authorized_xforward_hosts"
    for_xclient = read_fixed_networks(smtpd, xclient, draft)
    for_xforward = read_fixed_networks(smtpd, xforward, draft)
    smtpd.skip(f"{xclient} {xforward}", "it is empty")
    if not (for_xclient or for_xforward):
        return
    smtpd.take(f"{xclient} {xforward}", "the xclient sink")
    if for_xclient and set(for_xforward) - set(for_xclient):
        smtpd.miss(xforward, f"only the clients in {xclient} may send XFORWARD")
    values = {"use": "xclient", "rule": None if for_xclient else "command=xforward"}
    draft.add_sink("For trusted proxies.", values | {"with": {"networks": for_xclient or for_xforward}}, entrance.names)
