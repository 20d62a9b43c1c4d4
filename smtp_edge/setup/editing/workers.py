"""Changes the number of a node's worker processes, for `smtpmesh workers`."""

from datetime import datetime
from pathlib import Path
from typing import Any

from smtp_edge.config.files.toml_file import parse_toml, read_toml_text
from smtp_edge.config.text_files import explain_unreadable
from smtp_edge.setup.editing.editor import EditError, Editor
from smtp_edge.setup.new_node.certificates import issue_for_workers
from smtp_edge.setup.new_node.node_plan import ProvisionError
from smtp_edge.setup.operator_files import edit_text


def set_workers(config: Path, parent: Path | None, count: int, *, at: datetime) -> list[Path]:
    """Issue the missing certificates for `count` workers, write `workers = count`, and return the new files.

    Certificates and keys of removed workers are kept, because their remaining mail is delivered with them. Raises
    ProvisionError.
    """
    text, node = _read_node_section(config)

    def set_count(original: str) -> str:
        editor = Editor(original)
        editor.set(("node", "workers"), count)
        return editor.format()

    try:
        set_count(text)
    except EditError:
        fix = f"write `workers = {count}` under [node] yourself, then run this again"
        raise ProvisionError(f"{config}: {fix}") from None
    made = issue_for_workers(config, parent, str(node.get("name", "node")), count, at=at)
    if node.get("workers") != count:
        edit_text(config, set_count, config=config)
    return made


def _read_node_section(config: Path) -> tuple[str, dict[str, Any]]:
    """Return the text of a node's file, and the keys of its section [node]. Raises ProvisionError."""
    try:
        text = read_toml_text(config)
        node = parse_toml(text).get("node")
    except PermissionError as error:
        raise ProvisionError(f"{config}: {explain_unreadable(error)}") from error
    except OSError as error:
        raise ProvisionError(f"{config}: {error.strerror}; --config names the node's file") from error
    except ValueError as error:
        raise ProvisionError(f"{config} is not valid TOML: {error}") from error
    if not isinstance(node, dict):
        raise ProvisionError(f"{config} has no section [node]: is it a node's file?")
    return text, node
