"""A command line for each option and each key that names a file to read. Both lists are taken from the code."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import tomlkit

from smtp_edge.cli import cli
from smtp_edge.config.files.named_files import FILE_KEYS, TABLE_KEYS
from smtp_edge.config.settings import Settings
from tests.repository.surface import list_configuration, list_plugins

NOT_READ = {
    "apply --remote-program", "pod drain --unready-file", "queue cat --output", "queue export file", "revoke --output",
    "simulate --plot", "simulate --write", "authority --config",
}  # fmt: skip
"""The options whose file is written or run, or that only name its folder."""
WORDS = {
    "dkim add": "example.org",
    "explain": "a@example.org",
    "find": "a@example.org",
    "host drain": "up",
    "host undrain": "up",
    "init": "new --smart-host localhost --smart-host-user ann",
    "node forget": "mx2",
    "pin": "default up",
    "unpin": "default",
    "pod drain": "--name mx-0",
    "simulate --config": "--from-live localhost:9",
    "pod sidecar": ". --name mx-0",
    "queue bounce": "--all --yes",
    "queue cat": "1",
    "queue export": "exported",
    "queue hold": "--all",
    "queue import": "node.crt",
    "queue move": "--all",
    "queue release": "--all",
    "queue remove": "--all --yes",
    "queue requeue": "--all --yes",
    "queue retry": "--all",
    "queue show": "1",
    "postqueue": "-p",
    "send": "a@example.org",
    "send --list": "",
    "send --password-file": "a@example.org --user ann --tls starttls",
    "sender release": "ann",
    "sender remove": "ann",
    "sender resume": "ann",
    "sender stop": "ann",
    "sinks try": "header_checks",
    "sinks try --eml": 'header_checks --with remove=["X-A"]',
    "suppression add --config": "a@example.org",
    "suppression remove --config": "a@example.org",
    "queue import file": "",
    "import postfix": "--to imported",
    "user add": "ann",
    "user remove": "ann",
    "why": "1",
    "workers": "2",
}
"""The further words that a command needs, or one of its options."""
FROM_INPUT = ("reply", "hash-password", "sendmail a@example.org", "sendmail -bs", "send a@example.org --file -")
"""The commands that read standard input."""
_URL = "https://localhost:9"
_PEM = {"certificate": "node.crt", "key": "node.key"}
_DATABASE = {"database": "sqlite:/nonexistent/db", "tables": {"t": {"key": "id", "columns": {"id": "integer"}}}}
_OAUTH = {"name": "o", "token_url": _URL, "client_id": "c", "client_secret_file": "secret"}
SECTIONS: dict[str, dict[str, Any]] = {
    "access": {"action": "reject"},
    "auth file": {"name": "a"},
    "canary": {"to": "c@example.org", "from": "d@example.org", "imap": "imaps://localhost", "password_file": "secret"},
    "console": {"url": _URL},
    "events": {"url": _URL, "secret_file": "secret"},
    "events.password_file": {"url": _URL, "secret_file": "secret", "user": "ann"},
    "feedback_webhook": {"smart_host": "localhost", "format": "mailgun", "secret_file": "secret"},
    "listener": {"tls": "starttls", **_PEM},
    "listener.senders": {"tls": "starttls", "auth_users": "users", **_PEM},
    "oauth": _OAUTH,
    "queue": {"store": "postgresql://smtpmesh@localhost/mail"},
    "smart_host": {"tls": "starttls", **_PEM},
    "smart_host.password_file": {"tls": "starttls", "user": "ann"},
    "smart_host.aws_credentials_file": {"protocol": "ses", "region": "eu-west-1", "host": None, "port": None},
    "tls": {"domains": ["example.org"], "level": "verified"},
    "sink applier": {**_DATABASE, "secret_file": "secret"},
    "sink archive": {"sender_tables": ["static:a@example.org"]},
    "sink restrictions": {"helo": ["permit"]},
    "sink disclaimer": {"text": "x", "signed": "resign", **_PEM},
    "sink dkim": {"domain": "example.org", "selector": "s"},
    "sink mtahooks": {"url": _URL},
    "sink replicate": {**_DATABASE, "to": "a@example.org", "sender": "b@example.org"},
    "sink sql": {"url": "sqlite+aiosqlite:////nonexistent/db"},
    "sink srs": {"domain": "example.org", "secret_file": "secret"},
    "sink webhook": {"url": _URL, "secret_file": "secret"},
    "sink webhook.password_file": {"url": _URL, "secret_file": "secret", "user": "ann"},
}
"""The further keys that a section needs, or one of its keys."""
TABLE_SINKS = ("aliases", "recipients", "rewrite", "transport")
"""The sinks whose lists of domains need `tables`."""
LISTS = ("access", "feedback_webhook", "listener", "oauth", "smart_host", "tls")


@dataclass(frozen=True)
class NamedInput:
    """A way to make a command read a file. It runs in the folder of a node."""

    name: str
    words: list[str]
    config: str = ""
    """The text of `changed.toml`, which the words name."""
    is_input: bool = False
    """True if the file is the command's standard input."""


def prepare_folder(folder: Path) -> None:
    """Add the files that the inputs need to the folder of `init --smart-host localhost:9`."""
    (folder / "secret").write_text("whsec_" + "A" * 32 + "\n")
    (folder / "secret").chmod(0o600)
    (folder / "drop").mkdir()
    (folder / "users").write_text("ann:{PLAIN}secret\n")
    (folder / "mesh.toml").write_bytes((Path(__file__).parents[3] / "deploy/scenarios/mesh.toml").read_bytes())


def list_inputs(folder: Path, file: Path) -> Iterator[NamedInput]:
    for command, option in _list_options(cli, ""):
        name = f"{command} {option.opts[-1]}"
        if name not in NOT_READ:
            words = "mesh.toml" if name == "simulate --scenario" else WORDS.get(name, WORDS.get(command, ""))
            flag = [option.opts[-1]] if isinstance(option, click.Option) else []
            yield NamedInput(name, [*command.split(), *words.split(), *flag, str(file)])
    for words in FROM_INPUT:
        yield NamedInput(f"{words} <", words.split(), is_input=True)
    for key, value in _list_keys(str(file)):
        words = [*(["web", "--service"] if key.startswith("console") else ["check-config"]), "--config", "changed.toml"]
        yield NamedInput(key, words, _change(folder, key, value))


def _list_options(command: click.Command, name: str) -> Iterator[tuple[str, click.Parameter]]:
    for option in command.params:
        is_file = isinstance(option.type, click.File) or getattr(option.type, "file_okay", False)
        if is_file or re.search(r"\b(FILE|PATH)$", option.metavar or ""):
            yield name, option
    for word, inner in getattr(command, "commands", {}).items():
        yield from _list_options(inner, f"{name} {word}".strip())


def _list_keys(path: str) -> Iterator[tuple[str, object]]:
    offered = [*list_configuration(Settings), *list_plugins()]
    keys = [line.removeprefix("key ").replace(" with ", ".") for line in offered if line.endswith("_file")]
    keys += [f"{section}.{key}" for section, names in FILE_KEYS.items() for key in names]
    yield from ((key, path) for key in (*keys, "cluster.ca", "cluster.certificate", "cluster.key", "include"))
    for section, names in TABLE_KEYS.items():
        for key in names:
            takes_rules = section == "sink restrictions" and key not in ("networks", "domains", "sender_logins")
            value = [f"check_client_access {path}" if takes_rules else path]
            yield f"{section}.{key}", {"c": value} if key == "classes" else value


def _change(folder: Path, name: str, value: object) -> str:
    """Return the node's configuration with one more key."""
    config = tomlkit.parse((folder / "node.toml").read_text()).unwrap()
    section, _, key = name.rpartition(".")
    keys = SECTIONS.get(name, SECTIONS.get(section, {})) | {key: value}
    kind, _, use = section.partition(" ")
    if use:
        files = {key: str(folder / keys[key]) for key in ("secret_file", *_PEM) if key in keys}
        tables = {"tables": ["static:a@example.org"]} if key.endswith("domains") and use in TABLE_SINKS else {}
        own = {"with": tables | keys | files} if kind == "sink" else keys
        config[kind] = [{"use": use, **own}]
    elif not section:
        config |= keys
    else:
        keys = (config.get(section, [{}])[0] if section in LISTS else config.get(section, {})) | keys
        keys = {key: value for key, value in keys.items() if value is not None}
        config[section] = [keys] if section in LISTS else keys
    if section == "feedback_webhook":
        config["feedback"] = {}
        config["listener"].append({"name": "http", "protocol": "http", "listen": "127.0.0.1:8080"})
    return tomlkit.dumps(config)
