"""Splits a node.toml into the node's own part and cluster.toml, for `smtpmesh split-config`.

Statements are moved as they are written, with their comments and line ends. Both files are saved as UTF-8. Nothing is
written unless the two files together give exactly the settings that the single one gave.
"""

import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from smtp_edge.config.diff import compare
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.files.shared_file import KEY_FILE, OWN_KEYS, OWN_SECTIONS, SHARED_FILE, Sources, make_key
from smtp_edge.config.files.toml_file import read_toml_text
from smtp_edge.config.files.toml_statements import Place
from smtp_edge.config.files.toml_text import format_value
from smtp_edge.config.load import load_configuration, load_sources
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.setup.editing.editor import Editor
from smtp_edge.setup.new_node.new_configuration import HEADING, INCLUDE, MACHINE_KEYS
from smtp_edge.setup.new_node.node_plan import ProvisionError
from smtp_edge.setup.operator_files import encode_like, restore_line_ends, write_file

BACKUP_SUFFIX = ".before-split"


def split_configuration(config: Path) -> Path:
    """Split a node.toml, and return the path of the shared file. Raises ProvisionError or ConfigurationError."""
    before = load_configuration(config, files=False)[0]
    path = config.with_name(SHARED_FILE)
    backup = config.with_name(config.name + BACKUP_SUFFIX)
    if before.sources.shared_path is not None:
        raise ProvisionError(f"{config} is split already: it includes {before.sources.shared_path}")
    if taken := [file for file in (path, backup) if exists(file)]:
        raise ProvisionError(f"{taken[0]} exists; move it away first, nothing was changed")
    text = read_toml_text(config).removeprefix(HEADING)
    own, shared = split_text(text, is_trial=Endpoint.parse(before.gossip.listen).is_local)
    after = load_sources(Sources(config, tomllib.loads(own), path, tomllib.loads(shared)), files=False)[0]
    if changed := compare(before, after).live:
        raise ProvisionError(
            f"{config}: {', '.join(changed)}: a relative path would lead to another file, because it would begin at "
            "the configuration's folder; write the absolute path first, nothing was changed"
        )
    try:
        original = config.read_bytes()
        write_file(backup, original, like=config, config=config)
        write_file(path, restore_line_ends(original, shared).encode(), like=config, config=config)
        if not exists(key := config.with_name(KEY_FILE)):
            write_file(key, make_key(), like=key, config=config)
        write_file(config.resolve(), encode_like(original, INCLUDE + own), like=config, config=config)
    except OSError as error:
        raise ProvisionError(f"{error.filename}: {error.strerror}") from error
    return path


def split_text(text: str, *, is_trial: bool) -> tuple[str, str]:
    """Return the texts of the node's own file, without its `include`, and of the shared file.

    `is_trial` is for a cluster on loopback addresses, whose nodes cannot share ports.
    """
    sections = tomllib.loads(text)
    own = Editor(text)
    shared = Editor(text)
    for kind in sections:
        other_file = shared if kind in (*OWN_SECTIONS, *OWN_KEYS) else own
        other_file.remove((kind,))
    overrides = [
        f"{heading}{assignments}\n"
        for place, section, heading in _list_mixed_sections(sections)
        if (assignments := _take_own_values(shared, place, section, is_trial))
    ]
    own_text = own.format() + "\n" + "".join(overrides)
    return own_text.strip("\n") + "\n", shared.format().lstrip("\n")


def _list_mixed_sections(sections: dict[str, Any]) -> Iterator[tuple[Place, dict[str, Any], str]]:
    """Yield the shared sections that can have values of one machine, each with the lines that begin its override."""
    for kind in ("listener", "smart_host"):
        for number, section in enumerate(sections.get(kind, ())):
            name = section.get("name", "smtp")
            yield (kind, number), section, f"[[{kind}]]\nname = {format_value(name)}\n"
    for kind in ("metrics", "mx"):
        yield (kind,), sections.get(kind, {}), f"[{kind}]\n"


def _take_own_values(shared: Editor, place: Place, section: dict[str, Any], is_trial: bool) -> str:
    """Remove the addresses and names of one machine from a shared section, and return their assignments.

    The port of an address stays, for new nodes.
    """
    assignments = ""
    for key in MACHINE_KEYS:
        if key in section:
            assignments += shared.quote((*place, key))
            shared.remove((*place, key))
    listen = Endpoint.find(section.get("listen", ""))
    if listen is None or listen.address is None or listen.is_wildcard:
        return assignments
    if not listen.is_local:
        assignments += shared.quote((*place, "listen"))
        shared.set((*place, "listen"), f":{listen.port}")
    elif is_trial:
        assignments += shared.quote((*place, "listen"))
        shared.remove((*place, "listen"))
    return assignments
