"""The page of configuration keys. Types, bounds, defaults and descriptions are those of the fields of `Settings`."""

from typing import Any

from tests.manual.markdown import build_entry, build_page, convert_plain, list_code, show_default, wrap
from tests.manual.sections import Key, describe_bounds, describe_type, list_choices, list_sections

INTRODUCTION = """
    These are the keys of `node.toml` and of the `cluster.toml` that its key `include` names.
    [Configuration](configuration.md) shows how they work together, and
    `smtpmesh docs node.example.toml` shows them as a file. A section in double brackets can occur several times. Paths
    are relative to the folder of the file, and keys that end in `_s` are in seconds. `smtpmesh check-config` reports
    all errors. `smtpmesh reload` applies changes, except to keys that need a restart.
"""


def render() -> str:
    """Return the page."""
    parts = [wrap(INTRODUCTION)]
    for section in list_sections():
        parts += [
            f"## {section.name}",
            wrap(f"`{section.heading}`: {convert_plain(section.description)}"),
            "\n".join(map(describe_key, section.keys)),
        ]
    return build_page("Configuration keys", parts)


def describe_key(key: Key) -> str:
    """Return the entry of a key."""
    facts = [
        describe_values(key.annotation),
        describe_bounds(key),
        describe_default(key),
        "needs a restart" if key.needs_restart else "",
        "divided among workers" if key.is_divided_among_workers else "",
    ]
    return build_entry(f"`{key.full_name}`", facts, convert_plain(key.description))


def describe_default(key: Key) -> str:
    """Return the words for what a key is if the file does not set it."""
    if key.is_required:
        return "required"
    return "absent by default" if key.is_absent_by_default else show_default(key.default)


def describe_values(annotation: Any) -> str:
    """Return the words for the TOML type that an annotation accepts, with its choices if it has any."""
    kind = describe_type(annotation)
    choices = list_code(list_choices(annotation))
    if not choices:
        return kind
    return f"list of {choices}" if kind == "list" else f"one of {choices}"
