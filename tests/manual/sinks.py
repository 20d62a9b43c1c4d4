"""The page of the built-in sinks' settings. Types and defaults are those of the parameters of a sink's class.

The descriptions are Markdown, and end the docstring of the class:

    Settings:
        path: The [table](addresses.md) of aliases. A long description continues
            on indented lines.
"""

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from types import UnionType
from typing import Any, get_args, get_origin

from smtp_edge.features.builtin_sinks.lists.addresses import MailingList
from smtp_edge.sinks.engine.loading import BUILT_IN, find_class
from tests.manual import keys
from tests.manual.fields import read_field_docstrings
from tests.manual.markdown import DOCS, build_entry, build_page, demand_same, show_default, wrap

INTRODUCTION = """
    These settings go into the table `with` of a [`[[sink]]` section](reference-keys.md#sink), whose key `use` names the
    sink. Settings that end in `_s` are in seconds. Files that hold secrets must be readable by the node's user only.
"""
GUIDES = ("builtin-sinks.md", "checks.md")
"""The pages that explain the sinks, each under a heading with its name."""
_SETTING = re.compile(r"^    (\w+): (.*(?:\n        .*)*)", re.MULTILINE)


def render() -> str:
    """Return the page."""
    guides = {name: page for page in GUIDES for name in re.findall(r"(?m)^## (\w+)$", (DOCS / page).read_text("utf-8"))}
    parts = [wrap(INTRODUCTION)]
    for name in BUILT_IN:
        kind = find_class(name)
        summary = str(kind.__doc__).partition(". ")[0]
        parts += [
            f"## {name}",
            wrap(f"{summary} ([example and explanation]({guides[name]}#{name}))."),
            describe_settings(kind, read_descriptions(kind)),
        ]
        if name == "lists":
            each_list = describe_settings(MailingList, read_field_docstrings(MailingList), omitted=("address",))
            parts += ["Each list has these settings:", each_list]
    return build_page("Settings of the built-in sinks", parts)


def read_descriptions(kind: type) -> dict[str, str]:
    """Return the description of each setting in the docstring of a sink's class."""
    _, _, settings = inspect.cleandoc(kind.__doc__ or "").partition("\nSettings:\n")
    return dict(_SETTING.findall(settings))


def list_settings(kind: type) -> dict[str, inspect.Parameter]:
    """Return the parameters of a class, without the functions that only tests pass, such as a clock."""
    parameters = inspect.signature(kind, eval_str=True).parameters
    return {name: item for name, item in parameters.items() if get_origin(item.annotation) is not Callable}


def describe_settings(kind: type, descriptions: Mapping[str, str], omitted: Sequence[str] = ()) -> str:
    """Return the list of entries, in the order of the descriptions."""
    settings = list_settings(kind)
    demand_same(settings.keys() - omitted, descriptions, f"the settings of {kind.__module__}.{kind.__name__}")
    entries = []
    for name, description in descriptions.items():
        item = settings[name]
        default = "required" if item.default is item.empty else show_default(item.default)
        entries.append(build_entry(f"`{name}`", [describe_type(item.annotation), default], description))
    return "\n".join(entries)


def describe_type(kind: Any) -> str:
    """Return the words for the TOML type that an annotation accepts."""
    if get_origin(kind) is UnionType:
        return " or ".join(map(describe_type, get_args(kind)))
    return {Sequence: "list", Mapping: "table"}.get(get_origin(kind)) or keys.describe_values(kind)
