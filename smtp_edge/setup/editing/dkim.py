"""Adds domains to the `dkim` sections of a configuration, for `smtpmesh dkim add`."""

import tomllib
from collections.abc import Sequence

from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.files.toml_text import format_value
from smtp_edge.features.builtin_sinks.dkim.sink import parse_domains
from smtp_edge.setup.editing.editor import EditError, Editor

SECTION = """
[[sink]]
use = "dkim"
priority = 32767                  # last, because a later change would break the signature
with = {}
"""


def add_domains(text: str, domains: Sequence[str], selector: str, key: str) -> str:
    """Return a configuration's text in which `domains` are signed with this selector and key.

    Sections that already sign one of the domains get the selector and the key. Raises ExplainedError.
    """
    editor = Editor(text)
    unsigned = list(domains)
    for number, sink in enumerate(tomllib.loads(text).get("sink", ())):
        if sink["use"] != "dkim":
            continue
        signed = parse_domains(sink["with"]["domain"])
        unsigned = [domain for domain in unsigned if domain not in signed]
        if sink["with"]["selector"] != selector and set(signed) & set(domains):
            if others := [domain for domain in signed if domain not in domains]:
                raise ExplainedError(f"the same key also signs for {', '.join(others)}; name all of its domains")
            editor.set(("sink", number, "with", "selector"), selector)
            editor.set(("sink", number, "with", "key"), key)
    text = editor.format()
    return _add_unsigned(text, unsigned, selector, key) if unsigned else text


def _add_unsigned(text: str, domains: list[str], selector: str, key: str) -> str:
    """Add domains to a section that has this selector and key, or else to a new section. Raises ExplainedError."""
    editor = Editor(text)
    values = {"selector": selector, "key": key, "mail": "own"}
    for number, sink in enumerate(tomllib.loads(text).get("sink", ())):
        if sink["use"] == "dkim" and not sink.get("rule") and values.items() <= sink["with"].items():
            written = sink["with"]["domain"]
            signed = written if isinstance(written, list) else parse_domains(written)
            editor.set(("sink", number, "with", "domain"), [*signed, *domains])
            return editor.format()
    try:
        editor.append_section("sink", SECTION.format(format_value({"domain": domains} | values)))
    except EditError:
        fix = "write the sinks as [[sink]] sections"
        raise ExplainedError(f"no section can be added to `sink = [...]`; {fix}") from None
    return editor.format()
