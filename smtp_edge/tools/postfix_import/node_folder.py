"""Writes the result of an import into the folder of a node, and checks it as `smtpmesh check-config` does."""

import os
import stat
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from gossip.pki.identity import write_new
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.files.shared_file import Sources, read_sources
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.setup.new_node.file_owner import for_owner_of
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError
from smtp_edge.setup.new_node.provision import create_node
from smtp_edge.setup.preflight import find_problems
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.report import ImportReport, Outcome

BACKUP_SUFFIX = ".before-import"
KEPT_SECTIONS = ("node", "cluster", "gossip", "mesh", "queue", "dns", "router", "admin", "metrics", "log", "notify")
"""The sections of an existing node.toml that say who the node is and where it keeps mail. The import adds to these."""
UNSHARED = (
    "node.toml no longer includes {}, so `smtpmesh apply` does not change this node. To share the imported settings, "
    "move that file away and run `smtpmesh split-config`."
)
HEADING = (
    "A smtpmesh node, imported from Postfix. `smtpmesh docs postfix` explains how to switch to it.",
    "`smtpmesh check-config` reports every mistake. Paths are relative to this file, except in a sink's `with`.",
)


def write_import(draft: Draft, report: ImportReport, name: str, *, replace: bool) -> tuple[Path, list[str]]:
    """Write node.toml and the files beside it, and return its path and warnings. Raises ProvisionError.

    A folder without a node.toml becomes the first node of a new cluster, called `name`. Existing files are an error
    unless `replace` is set, and are then kept with `BACKUP_SUFFIX`.
    """
    folder = draft.folder
    config = folder / "node.toml"
    existing = [path for path in (config, *(folder / file for file in draft.files)) if _is_taken(path)]
    if existing and not replace:
        raise ProvisionError(f"{existing[0]} exists, and nothing was changed; choose another folder, or use --replace")
    try:
        with for_owner_of(folder):
            if config not in existing:
                create_node(NodePlan(folder, name, "mesh", "127.0.0.1"), at=datetime.now(UTC))
            sources = _read_sources(config)
            _keep_sections(sources.merge(), draft)
            old_status = config.stat()
            for path in existing:
                path.rename(_choose_backup(path))
            config.unlink(missing_ok=True)
            for file, text in {**draft.files, config.name: draft.format(_build_heading(report))}.items():
                _write_private(folder / file, text, old_status)
    except OSError as error:
        raise ProvisionError(f"{error.filename or folder}: {error.strerror}") from error
    if sources.shared_path and config in existing:
        return config, [UNSHARED.format(sources.shared_path)]
    return config, []


def check_import(config: Path) -> tuple[list[str], list[str]]:
    """Return the errors and the warnings that `smtpmesh check-config` finds in a node.toml."""
    try:
        settings, warnings = load_configuration(config)
    except ConfigurationError as error:
        return [str(problem) for problem in error.problems], []
    return [str(problem) for problem in find_problems(settings, warnings=warnings)], warnings


def _write_private(path: Path, text: str, old_status: os.stat_result) -> None:
    """Create a file that only the node can read. `old_status` describes the node.toml that was there before.

    The files of a system service belong to root, and the node reads them as a member of their group.
    """
    write_new(path, text.encode(), mode=0o600)
    was_for_group_only = old_status.st_mode & (stat.S_IRGRP | stat.S_IROTH) == stat.S_IRGRP
    if was_for_group_only and old_status.st_gid != os.getegid():
        os.chown(path, -1, old_status.st_gid)
        path.chmod(0o640)


def _read_sources(config: Path) -> Sources:
    try:
        return read_sources(config)
    except ConfigurationError as error:
        raise ProvisionError(f"{config} cannot be read, and nothing was changed: {error}") from error


def _keep_sections(sections: dict[str, Any], draft: Draft) -> None:
    for kind in KEPT_SECTIONS:
        if isinstance(sections.get(kind), dict):
            draft.keep(kind, sections[kind])
    if isinstance(queue := sections.get("queue"), dict):  # Postfix has no say in the number of copies
        draft.update("queue", copies=queue.get("copies"))


def _build_heading(report: ImportReport) -> list[str]:
    """Return the paragraphs of the comment at the top of node.toml."""
    missed = [f"- {finding.name}: {finding.reason}" for finding in report.select(Outcome.NOT_TAKEN)]
    if not missed:
        return list(HEADING)
    return [*HEADING, "These settings of Postfix were not taken:", *missed]


def _choose_backup(path: Path) -> Path:
    backup = path.with_name(path.name + BACKUP_SUFFIX)
    number = 1
    while _is_taken(backup):
        number += 1
        backup = path.with_name(f"{path.name}{BACKUP_SUFFIX}-{number}")
    return backup


def _is_taken(path: Path) -> bool:
    return path.is_symlink() or exists(path)
