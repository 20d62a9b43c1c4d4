"""The page of configuration keys: types and defaults from `Settings`, descriptions from the example file's comments."""

from __future__ import annotations

import re
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from msgspec import NODEFAULT
from msgspec.structs import FieldInfo

from smtp_edge.config.diff import RESTART
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Section, list_keys
from tests.manual.markdown import ROOT, build_entry, build_page, convert_plain, list_code, show_default, wrap
from tests.repository.surface import find_models

EXAMPLE = ROOT / "deploy" / "node.example.toml"
INTRODUCTION = """
    These are the keys of `node.toml` and of the `cluster.toml` that its key `include` names.
    [Configuration](configuration.md) shows how they work together, and
    `smtpmesh docs node.example.toml` shows them as a file. A section in double brackets can occur several times. Paths
    are relative to the folder of the file, and keys that end in `_s` are in seconds. `smtpmesh check-config` reports
    all errors. `smtpmesh reload` applies changes, except to keys that need a restart.
"""
TYPES = {bool: "true or false", int: "whole number", float: "number", Path: "path"}
_LINE = re.compile(r"""(?:# )?(?:\[\[?(\w+)\]\]?|(\w+) = (?:"[^"]*"|[^#"])*)\s*(?:# (.*))?""")
_CONTINUED = re.compile(r"#? {8,}# (.*)")


def render() -> str:
    """Return the page."""
    comments = read_comments(EXAMPLE.read_text("utf-8"))
    sections = list_keys(Settings)
    parts = [wrap(INTRODUCTION)]
    for section in (name for name in comments if name in sections):
        (model,) = find_models(sections[section].type)
        keys = list_keys(model)
        order = [name.partition(".")[2] for name in comments if name.startswith(f"{section}.")]
        about = comments[section] or str(model.__doc__).partition("\n")[0].partition(": ")[2]
        written = f"[[{section}]]" if get_origin(sections[section].type) is tuple else f"[{section}]"
        parts += [
            f"## {section}",
            wrap(f"`{written}`: {convert_plain(about).rstrip('.')}."),
            "\n".join(
                describe_key(section, keys[key], comments.get(f"{section}.{key}", ""))
                for key in dict.fromkeys((*order, *keys))
            ),
        ]
    return build_page("Configuration keys", parts)


def read_comments(text: str) -> dict[str, str]:
    """Return the comment of each section and each `section.key` of the example file, in the order of the file."""
    comments: dict[str, str] = {}
    section = name = ""
    for line in text.splitlines():
        if found := _LINE.fullmatch(line):
            section = found[1] or section
            name = found[1] or f"{section}.{found[2]}"
            comments[name] = re.sub(r"^example(?:; |$)", "", found[3] or "")
        elif found := _CONTINUED.fullmatch(line):
            comments[name] += f" {found[1]}"
    return comments


def describe_key(section: str, field: FieldInfo, comment: str) -> str:
    """Return the entry of a key."""
    name = f"{section}.{field.encode_name}"
    default = field.default if field.default_factory is NODEFAULT else field.default_factory()
    if field.required:
        given = "required"
    elif default is None or isinstance(default, Section) or "absent = " in comment:
        given = "absent by default"
    else:
        given = show_default(default)
    restart = "needs a restart" * (name in RESTART or section in RESTART)
    return build_entry(f"`{name}`", [describe_type(field.type), given, restart], convert_plain(comment))


def describe_type(kind: Any) -> str:
    """Return the words for the TOML type that an annotation accepts."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return describe_type(arguments[0])
    if origin in (Union, UnionType):
        return describe_type(arguments[0]) if NoneType in arguments else "text"
    if origin is Literal:
        return f"one of {list_code(filter(None, arguments))}"
    if origin is tuple:
        return "list"
    if origin is dict or find_models(kind):
        return "table"
    return TYPES.get(kind, "text")
