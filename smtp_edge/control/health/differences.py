"""Finds the nodes whose configuration differs from that of the others, by the digests that they advertise.

Nodes with a shared file are compared by that file and the files that it names, so that what a node.toml overrides is
no difference. A node with a single file is compared by the settings in effect. This module does no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from gossip.machines import machine_name
from smtp_edge.base.monitoring.amounts import join_with_and
from smtp_edge.base.monitoring.causes import NOTE, WARNING, Level
from smtp_edge.config.files.shared_file import ALONE, FILE, KEY_FILE, SECTION, SHARED_FILE, VERSION_FILE
from smtp_edge.control.health.facts import Member

SINKS = "sink"
"""With single files this difference is only a note, because a sink such as a mailbox often belongs to one machine."""
WORDS = {"logins": "the list of logins", "dkim": "the list of domains that are signed with DKIM"}

Difference = tuple[str, str, Level]
"""The subject, text and level of a finding."""


def find_differences(members: Sequence[Member], level: Level) -> Iterator[Difference]:
    """Yield the differences between running nodes. `level` is for those that involve a node with a single file."""
    sharing = [member for member in members if VERSION_FILE in member.sections]
    for name in _list_names(members):
        values = {member.name: member.sections[name] for member in members if name in member.sections}
        shared = {member.sections[name] for member in sharing if name in member.sections}
        is_of_shared_file = name.startswith((SECTION, FILE)) or name in (VERSION_FILE, KEY_FILE)
        if is_of_shared_file or name.startswith(ALONE) or set(values.values()) <= shared:
            continue
        if odd := find_odd(values.items()):
            yield name, _describe(name, odd), NOTE if name == SINKS else level
    if sharing:
        yield from _compare_shared(sharing)


def find_split_sinks(members: Sequence[Member]) -> Iterator[tuple[str, str]]:
    """Yield the name of each sink that must be alone but runs on several nodes, with a text that says what to do."""
    nodes_by_sink: dict[str, set[str]] = {}
    for name in _list_names(members):
        running = [member for member in members if name in member.sections]
        if name.startswith(ALONE) and len(running) > 1:
            sink = min(member.sections[name] for member in running)
            nodes_by_sink.setdefault(sink, set()).update(map(machine_name, running))
    for sink, nodes in nodes_by_sink.items():
        fault = f"sink {sink} runs on {join_with_and(sorted(nodes))}, and each keeps a state of its own"
        yield sink, f"{fault}; keep it in the node.toml of one node, and route its mail there"


def find_odd(values: Iterable[tuple[str, str]]) -> list[str]:
    """Return the nodes whose value is not the most common one. A tie is decided by name, so that all nodes agree."""
    pairs = sorted(set(values))
    counts = Counter(value for _, value in pairs)
    usual = max(counts, key=counts.__getitem__, default="")
    return sorted({name for name, value in pairs if value != usual})


def _compare_shared(members: Sequence[Member]) -> Iterator[Difference]:
    """Yield the differences between nodes with a shared file. Only those with its latest version are compared."""
    latest = max(map(_read_version, members))
    current = [member for member in members if _read_version(member) == latest]
    outdated = {(machine_name(member), _read_version(member)) for member in members if _read_version(member) < latest}
    for name, version in sorted(outdated):
        newer = machine_name(current[0])
        text = f"{name} is out of date: it has version {version} of {SHARED_FILE}, and {newer} has {latest}"
        yield name, f"{text}; run `smtpmesh apply` again", WARNING
    keyed = _list_with_usual_key(current)
    others = sorted({*map(machine_name, current)} - keyed)
    if keyed and others:
        text = (
            f"passwords on {join_with_and(others)} are not compared, because {KEY_FILE} is missing or different there"
        )
        yield KEY_FILE, text, NOTE
    for name in _list_names(current):
        if name.startswith((SECTION, FILE)) and (odd := _find_odd_digests(name, current, keyed)):
            yield name.removeprefix(SECTION).removeprefix(FILE), _describe(name, odd), WARNING


def _list_with_usual_key(members: Sequence[Member]) -> set[str]:
    """Return the nodes that have the most common `KEY_FILE`, so that the digests of their passwords are comparable."""
    keys = [(machine_name(member), member.sections[KEY_FILE]) for member in members if member.sections.get(KEY_FILE)]
    return {name for name, _ in keys} - set(find_odd(keys))


def _find_odd_digests(name: str, members: Sequence[Member], keyed: set[str]) -> list[str]:
    """Return the nodes on which the shared section or file `name` differs from that on most nodes.

    The part of a digest after the dot covers passwords, and is compared only among the `keyed` nodes.
    """
    # A node lacks the digest of a file if its node.toml names another one.
    compared = [member for member in members if name in member.sections or name.startswith(SECTION)]
    digests = [(machine_name(member), member.sections.get(name, "")) for member in compared]
    odd = set(find_odd((node, digest.partition(".")[0]) for node, digest in digests))
    odd_passwords = find_odd((node, digest) for node, digest in digests if node in keyed - odd)
    return sorted(odd.union(odd_passwords))


def _describe(name: str, odd: Sequence[str]) -> str:
    if name.startswith(SECTION):
        what = f"the section {name.removeprefix(SECTION)} of {SHARED_FILE}"
    elif name.startswith(FILE):
        what = f"the file {name.removeprefix(FILE)}"
    elif name.startswith("dkim "):
        what = f"the DKIM key of the selector {name.removeprefix('dkim ')}"
    else:
        what = WORDS.get(name, f"the section {name}")
    return f"{what} on {join_with_and(odd)} differs from that on the other nodes"


def _list_names(members: Sequence[Member]) -> list[str]:
    return sorted({name for member in members for name in member.sections})


def _read_version(member: Member) -> int:
    """Return the version of the shared file that a member has applied, or 0 if it cannot be read."""
    text = member.sections[VERSION_FILE]
    return int(text) if text.isdecimal() else 0
