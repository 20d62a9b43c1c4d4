"""Who may do what at a node, and where its mail goes. The answers depend on the present configuration alone."""

import re
from typing import Any

Configuration = dict[str, Any]
"""Settings, and the content of files, by the names that `configurations.py` gives them."""


def is_listed(config: Configuration, items: list[str], value: str) -> bool:
    """An item is the value itself, the domain of an address, `*` for any value, or a table of further items."""
    tables = [config["file " + item.partition(":")[2]] for item in items if ":" in item]
    names = {value, value.partition("@")[2], "*"} if value else set()
    return bool(names & set(items).union(*tables))


def list_tables(config: Configuration) -> set[str]:
    """Which tables do the listeners and the access rules name?"""
    return set(re.findall(r"(?:cidr|hash):(\w+)", str(config)))


def passes_rules(config: Configuration, facts: dict[str, str]) -> bool:
    """The first access rule whose conditions are all met decides."""
    for action, conditions in filter(None, (config[f"rule {number}"] for number in range(4))):
        if all(is_listed(config, items, facts[name]) for name, items in conditions.items()):
            return action == "permit"
    return True


def submit(config: Configuration, door: str, tls: bool, client: str, login: str, sender: str, recipient: str) -> bool:
    """May a client send this mail? After a failed login, an SMTP client goes on without one."""
    own = {key.removeprefix(f"{door} "): value for key, value in config.items() if key.startswith(f"{door} ")}
    may_log_in = own["users"] and (tls or client in own["legacy_networks"])
    user = login.partition(":")[0] if may_log_in and login in config["file " + own["users"]] else ""
    if config["file accounts"].get(user) in ("expired", "barred"):
        user = ""
    if config["drained"] or (not tls and own["tls_required"]):
        return False
    if door == "http" and login and not user:
        return False
    if own["users"] and own["auth_required"] and not user:
        return False
    if user and own["senders"] and f"{user}: {sender}" not in config["file senders"]:
        return False
    facts = {"listener": door, "client": client, "user": user, "sender": sender, "recipient": recipient}
    if not passes_rules(config, facts):
        return False
    is_inbound = "%" not in recipient and is_listed(config, own["relay_domains"], recipient)
    return bool(user) or is_listed(config, own["allow_networks"], client) or is_inbound


def guess(config: Configuration, count: int) -> int:
    """How many of a new client's wrong passwords are checked?"""
    return min(count, config["failures_max"] or count)


def post(config: Configuration, host: str, secret: str) -> bool:
    """May a provider post a report?"""
    return host in (config["webhooks"] or ()) and secret in config[f"file {host}.secret"]


def call(config: Configuration, entrance: str, caller: str, changes: bool) -> bool:
    """May the owner of a certificate make a call? Only `peer` has ever run a node."""
    if entrance == "socket":
        return True
    authority = {"stranger": "foreign", "elder": "old"}.get(caller, "new")
    if caller == "expired" or caller in config["revoked"] or authority not in config["file ca.crt"]:
        return False
    if entrance == "admin":
        return not changes or caller in config["operators"] or f"id of {caller}" in config["operators"]
    if caller in ("sue", "tom") and entrance not in ("gossip", "Check"):  # programs have only the admin service
        return False
    if entrance == "gossip" and changes:
        return config["peers"] == "change" and caller in config["nodes"]
    if entrance in ("Ask", "Exchange"):
        return caller in config["nodes"]
    if entrance in ("gossip", "CountMail"):
        return config["peers"] != "none"
    return True


def deliver(config: Configuration, sender: str, domain: str) -> str:
    """What becomes of a message for two recipients: which server gets it, with which login, and for which domain?"""
    if sender in config["limited"]:
        return "refused"
    if config["aliases"]:
        domain = config["file aliases"].get(domain, domain)
    routes = [(domains, host) for domains, senders, host in config["routes"] if not senders or sender in senders]
    hosts = (host for pattern in (domain, "*") for domains, host in routes if pattern in domains)
    host = next(hosts, config["default"])
    user = config[f"{host} user"]
    login = user and f"{user}:{config[f'file {host}.password'][0]}"
    return f"{config[f'{host} server']} from {config['hostname']} as {login} to {domain}"


def is_lenient(config: Configuration, client: str, login: str) -> bool:
    """Does the listener `own` take a bare line feed? What other sessions from the same address have done is ignored."""
    return client == "127.0.0.1" or login in config["file staff"]
