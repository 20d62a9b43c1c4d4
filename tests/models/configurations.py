"""Draws configurations for `node_model`, finds the questions that tell two of them apart, and writes node.toml."""

from collections.abc import Iterable, Mapping
from itertools import product
from pathlib import Path
from typing import Any

from smtp_edge.config.files.toml_text import format_value
from tests.models import node_model
from tests.models.histories import Dice
from tests.models.node_model import Configuration

DOORS = ("smtp", "http")
HOSTS = ("one", "two")
SERVERS = ("east", "west")
ADDRESSES = ("127.0.0.1", "127.0.0.5")
CLIENTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
LOGINS = ("", "ann:first", "ann:second", "bob:first", "bob:second")
ACCOUNT_FIELDS = {"open": "", "expiring": "::::::99999:", "expired": "::::::1:", "barred": "::::::nologin"}
"""What follows the password in a file of users, as in /etc/shadow or a file of Dovecot."""
SENDERS = ("ann@a.test", "bob@a.test", "bob@b.test")
DOMAINS = ("x.test", "y.test", "sub.x.test")
RECIPIENTS = (*(f"to@{domain}" for domain in DOMAINS), "to%y.test@x.test")
SECRETS = ("the-first-long-secret", "the-second-long-secret", "the-third-long-secret")
CALLERS = ("peer", "sue", "tom", "elder", "expired", "stranger")
SERVICES = ("mesh", "Ask", "FindTransfers", "Recall", "Exchange", "CountMail", "ListFacts", "Check")
"""The entrances beside the admin calls: the listener for the mail of peers, and further gRPC methods."""

Question = tuple[Any, ...]
"""The name of a function of the model, and its arguments."""
QUESTIONS: dict[str, list[Question]] = {
    "submit": [
        ("submit", *way, *rest)
        for way in (("smtp", True), ("smtp", False), ("http", True))
        for rest in product(CLIENTS, LOGINS, SENDERS, RECIPIENTS)
    ],
    "post": list(product(["post"], HOSTS, (*SECRETS, "", SECRETS[0][:-1]))),
    "call": [
        *product(["call"], ["socket"], ["sue"], (False, True)),
        *product(["call"], ("admin", "gossip"), CALLERS, (False, True)),
        *product(["call"], SERVICES, CALLERS, [False]),
    ],
    "guess": [("guess", 3)],
    "deliver": list(product(["deliver"], SENDERS, DOMAINS)),
}


def draw_configuration(dice: Dice) -> Configuration:
    """Return a configuration, any of whose values may be combined with those of another."""
    config = {
        "drained": False,
        **{f"rule {number}": _draw_rule(dice, number) for number in (1, 2, 3)},
        "rule 0": ("reject", {"client": ["cidr:blocked"], "sender": dice.sample(SENDERS, 1)}),
        "file blocked": dice.sample(CLIENTS, 1),
        "file networks": dice.sample(CLIENTS, 1),
        "file domains": dice.sample(DOMAINS, 1),
        "file senders": dice.sample([f"{user}: {it}" for user in ("ann", "bob") for it in SENDERS], dice.pick(1, 4)),
        "file aliases": {dice.choice(DOMAINS[::2]): DOMAINS[1]},
        "file ca.crt": dice.pick(["new"], ["old", "new"]),
        "webhooks": dice.pick(None, [], ["one"], ["two"], HOSTS, HOSTS),
        "operators": dice.some(("sue", "id of tom", "peer", "elder", "expired", "stranger")),
        "peers": dice.pick("none", "read", "change"),
        "revoked": [],
        "nodes": [],
        "hostname": dice.pick("mx.test", "relay.test"),
        "limited": dice.some(SENDERS, 0.2),
        "aliases": dice.chance(0.7),
        "routes": dice.some([(DOMAINS[:2], [], "one"), (DOMAINS[1:], [], "two"), (["*"], SENDERS[:1], "two")], 0.7),
        "default": dice.choice(HOSTS),
        "window_max": dice.pick(50, 60),
        "address": dice.choice(ADDRESSES),
        "failures_max": dice.pick(0, 1, 2),
        "file accounts": {dice.pick("ann", "bob"): dice.pick(*ACCOUNT_FIELDS)},
    }
    for name in ("users", "staff"):
        users = dice.sample(("ann", "bob"), dice.pick(1, 2, 2))
        config[f"file {name}"] = [f"{user}:{dice.pick('first', 'second')}" for user in users]
    for host in HOSTS:
        config[f"{host} server"] = dice.choice(SERVERS)
        config[f"{host} user"] = dice.pick("", "shop", "shop", "crm")
        config[f"file {host}.password"] = [dice.pick("red", "green", "blue")]
        config[f"file {host}.secret"] = dice.sample(SECRETS, dice.pick(1, 2))
    for door in DOORS:
        config[f"{door} allow_networks"] = dice.some((*CLIENTS[:2], "cidr:networks"), 0.4)
        config[f"{door} relay_domains"] = dice.some((*DOMAINS[:2], "hash:domains"), 0.4)
        config[f"{door} users"] = dice.pick("", "users", "users", "staff", "staff")
        config[f"{door} auth_required"] = dice.chance(0.25)
        config[f"{door} senders"] = dice.chance()
    config["smtp tls_required"] = dice.chance(0.25)
    config["smtp legacy_networks"] = dice.some(CLIENTS, 0.3)
    return config


def _draw_rule(dice: Dice, number: int) -> tuple[str, dict[str, list[str]]] | None:
    """A node refuses a rule that is hidden or can never match, so each condition gets a value that is never asked."""
    values = {
        "listener": DOORS,
        "client": (*CLIENTS, "cidr:networks"),
        "user": ("ann", "bob", "*") if number == 3 else ("ann", "bob"),
        "sender": (*SENDERS, "a.test"),
        "recipient": (*RECIPIENTS[:3], "y.test"),
    }
    unasked = {"listener": "own", "client": f"127.0.1.{number}"}
    names = dice.sample(list(values), dice.pick(2, 2, 3))
    conditions = {
        name: [unasked.get(name, f"nobody{number}@a.test"), *dice.sample(values[name], dice.pick(1, 1, 2))]
        for name in names
    }
    return (dice.pick("permit", "reject", "defer"), conditions) if dice.chance(0.8) else None


def answer(config: Configuration, question: Question) -> object:
    """Return the model's answer."""
    return getattr(node_model, question[0])(config, *question[1:])


def find_telling(config: Configuration, other: Configuration, dice: Dice) -> list[Question]:
    """Return for each value that differs in `other` the questions whose answers in `config` depend on that value."""
    candidates = [it for kind in QUESTIONS.values() for it in dice.sample(kind, min(len(kind), 150))]
    answers = {question: answer(config, question) for question in candidates}
    telling = []
    for key, value in other.items():
        if value != config[key]:
            changed = config | {key: value}
            one_of_each_kind = {(it[1], was): it for it, was in answers.items() if answer(changed, it) != was}
            telling += list(one_of_each_kind.values())[:3]
    return list(dict.fromkeys(telling))


def build_files(config: Configuration) -> dict[str, str]:
    """Return the text of each table and secret."""
    files = {key.removeprefix("file "): value for key, value in config.items() if key.startswith("file ")}
    accounts = files.pop("accounts")
    for name in ("users", "staff"):
        logins = (login.split(":") for login in files[name])
        files[name] = [f"{user}:{{PLAIN}}{word}{ACCOUNT_FIELDS[accounts.get(user, 'open')]}" for user, word in logins]
    for name in ("networks", "blocked", "domains"):
        files[name] = [f"{item} OK" for item in files[name]]
    files["aliases"] = [f"@{domain}: all@{target}" for domain, target in files["aliases"].items()]
    return {name: "\n".join(lines) + "\n" for name, lines in files.items()}


def build_toml(config: Configuration, folder: Path, ports: Mapping[str, int], ids: Mapping[str, str]) -> str:
    """Return node.toml. The listener `own` takes any mail, so that deliveries can be tried under any rules."""
    operators = [ids.get(name, name) for name in config["operators"]]
    own = {"allow_networks": ["127.0.0.1"], "tls": "starttls", "certificate": "tls.pem", "auth": "staff"}
    lines = [
        _format("[node]", name="relay", hostname=config["hostname"], data_dir="data"),
        _format("[gossip]", listen="127.0.0.1:0"),
        _format("[mesh]", listen="127.0.0.1:0"),
        _format("[router]", window_max=config["window_max"]),
        _format("[admin]", listen="0.0.0.0:0", peers=config["peers"], operators=operators),
        "[limits]\nauth_failures_per_client = 0\nauth_failures_per_user = 0",
        _format("[[auth]]", name="staff", use="file", path="staff"),
        _format("[[listener]]", name="own", listen=f"127.0.0.1:{ports['own']}", when_drained="reply", **own),
        f"limits.auth_failures_per_client = {config['failures_max']}",
        *(_build_listener(config, door, ports[door]) for door in DOORS),
        _format("[[access]]", action="permit", listener=["own"]),
        *_build_exits(config, ports),
    ]
    for action, conditions in filter(None, (config[f"rule {number}"] for number in range(4))):
        lines.append(_format("[[access]]", action=action, **conditions))
    if only := config["limited"]:
        limit = {"limits": ["1 recipients/day"], "by": "sender", "action": "refuse", "listeners": ["own"]}
        lines.append(_format("[[sender_limit]]", only=only, **limit))
    if config["aliases"]:
        lines.append(f'[[sink]]\nuse = "aliases"\nwith.path = "{folder}/aliases"')
    if config["webhooks"] is not None:
        lines.append("[feedback]")
    for host in config["webhooks"] or ():
        keys = {"smart_host": host, "format": "sendgrid", "secret_file": f"{host}.secret"}
        lines.append(_format("[[feedback_webhook]]", **keys))
    return "\n".join(lines).replace("cidr:", f"cidr:{folder}/").replace("hash:", f"hash:{folder}/") + "\n"


def _build_listener(config: Configuration, door: str, port: int) -> str:
    keys = {key.removeprefix(f"{door} "): value for key, value in config.items() if key.startswith(f"{door} ")}
    users = keys.pop("users")
    keys["auth" if users == "staff" else "auth_users"] = users
    keys["auth_required"] = users and keys["auth_required"]
    keys["senders"] = users and keys["senders"] and "senders"
    keys["tls"] = "implicit" if door == "http" else "starttls"
    keys["listen"] = f"{config['address']}:{port}"
    return _format("[[listener]]", name=door, protocol=door, certificate="tls.pem", when_drained="reply", **keys)


def _build_exits(config: Configuration, ports: Mapping[str, int]) -> Iterable[str]:
    for host in HOSTS:
        user = config[f"{host} user"]
        keys = {"port": ports[config[f"{host} server"]], "user": user, "password_file": user and f"{host}.password"}
        yield _format("[[smart_host]]", name=host, host="127.0.0.1", tls="implicit", tls_ca="tls-ca.crt", **keys)
    for domains, senders, host in config["routes"]:
        yield _format(
            "[[route]]", name=f"{host}{len(domains)}", domains=list(domains), senders=list(senders), via=[host]
        )
    yield _format("[[route]]", name="default", via=[config["default"]])


def _format(heading: str, **keys: object) -> str:
    """Return a section without the keys whose values are empty or false."""
    return "\n".join([heading, *(f"{key} = {format_value(value)}" for key, value in keys.items() if value)])
