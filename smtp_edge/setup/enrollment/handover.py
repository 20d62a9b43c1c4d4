"""Selects the files that a new node of a cluster with a shared file is given, and checks them where they arrive.

These are the shared file, its version, and the files within the configuration's folder that it names. Contents are
in base64, because they travel in JSON.
"""

import base64
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from smtp_edge.config.files.shared_file import SHARED_FILE, VERSION_FILE, Sources
from smtp_edge.config.files.toml_file import decode_toml
from smtp_edge.setup.new_node.node_plan import ProvisionError

BYTES_MAX = 16 * 1024 * 1024
"""Most bytes of all files together, so that they arrive within the time limit of the exchange."""


@dataclass(frozen=True, slots=True)
class Handover:
    """The files for a new node, by their paths relative to its folder."""

    files: dict[str, str] = field(default_factory=dict)
    secrets: list[str] = field(default_factory=list)
    """The names of the secret ones among `files`."""
    left_out: list[str] = field(default_factory=list)
    """The other files that the shared file names, each with the reason."""

    def describe(self) -> Iterator[str]:
        """Yield the sentences that tell the operator what a new node gets."""
        public = [name for name in self.files if name not in (*self.secrets, VERSION_FILE)]
        yield f"A new node gets {', '.join(public)}, and these secrets: {', '.join(self.secrets) or 'none'}."
        if self.left_out:
            yield f"It does not get {', '.join(self.left_out)}."


def collect_files(sources: Sources, *, secrets: bool) -> Handover:
    """Read the files for a new node."""
    assert sources.shared_path is not None
    handover = Handover({SHARED_FILE: base64.b64encode(sources.shared_path.read_bytes()).decode()})
    handover.files[VERSION_FILE] = base64.b64encode(f"{sources.read_version()}\n".encode()).decode()
    left_bytes = BYTES_MAX
    for file in sources.list_shared_files():
        if not file.name:
            handover.left_out.append(f"{file.path} (outside the folder)")
            continue
        try:
            with file.path.open("rb") as stream:
                content = stream.read(left_bytes + 1)
        except OSError as error:
            handover.left_out.append(f"{file.name} ({error.strerror})")
            continue
        is_secret = file.secret or b"PRIVATE KEY-----" in content  # a certificate's file may contain its key
        if is_secret and not secrets:
            handover.left_out.append(f"{file.name} (secret; see --secrets)")
        elif len(content) > left_bytes:
            handover.left_out.append(f"{file.name} (too large)")
        else:
            left_bytes -= len(content)
            handover.files[file.name] = base64.b64encode(content).decode()
            if is_secret:
                handover.secrets.append(file.name)
    return handover


def unpack_files(files: Mapping[str, str], folder: Path) -> dict[str, bytes]:
    """Decode the files that a new node has received. Raises ProvisionError for one that would leave `folder`."""
    for name in files:
        if not name.isprintable() or {"", ".", ".."} & set(name.split("/")):
            raise ProvisionError(f"the file {name!r} would be outside {folder}; nothing was written")
    try:
        contents = {name: base64.b64decode(content, validate=True) for name, content in files.items()}
        tomllib.loads(decode_toml(contents[SHARED_FILE]))
    except (ValueError, KeyError) as error:
        raise ProvisionError(f"no usable {SHARED_FILE} has arrived ({error}); nothing was written") from error
    return contents
