"""Shortens or splits this node's gossip records so that they stay within the size limits that receivers enforce.

Texts are shortened, links and classes that do not fit are left out, and a long list of links is divided over several
records (shards). For everything that is left out, a log message (complaint) is returned. This module does no I/O.
"""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from gossip.linkstate import (
    PEER_PREFIX,
    ClassLoad,
    LimitUse,
    Links,
    LinkState,
    Load,
    NodeInfo,
    Notices,
    Opaque,
    Payload,
    Sessions,
    WaitingMail,
)
from gossip.wire.class_names import count_fitting
from gossip.wire.codec import SHARD_MAX
from gossip.wire.payloads import (
    CLASSES_MAX,
    EVIDENCE_BYTES,
    EVIDENCE_MAX,
    FULL_MAX,
    LIMITS_MAX,
    TEXT_MAX,
    UNFIT,
    check_class_load,
    check_link,
    fit_tags,
    limit_use_bytes,
    link_bytes,
)

PAYLOAD_BYTES_MAX = 48 * 1024
"""Largest payload of one record. The rest of `codec.BODY_BYTES_MAX` is for the key, certificate and future fields."""
LINKS_IN_SHARD_MAX = 128
PEERS_IN_SHARD_MAX = 16
"""With a higher value there are fewer records to sign and store, and a change of one link costs more gossip."""
CANARIES_BYTES_MAX = 32 * 1024
WAITING_MAX = 16
"""Most classes of waiting mail that a LOAD record lists. Each takes about 30 bytes."""
LimitSizes = dict[str, tuple[LimitUse, int]]
"""The last report on each limit with its size in bytes, by key."""


class FittedLink(NamedTuple):
    """A link as it was `given`, and as it is advertised."""

    given: LinkState
    link: LinkState
    size_bytes: int


def fit(payload: Payload, sizes: LimitSizes | None = None) -> tuple[Payload, list[str]]:
    """Return a payload shortened to the size limits of gossip, and a log message for each part that was left out.

    Links are returned unchanged, because `shard_links` has checked them. `sizes` is updated, and spares the next call
    the encoding of unchanged reports.
    """
    match payload:
        case NodeInfo():
            return _fit_info(payload)
        case Load():
            return _fit_load(payload, {} if sizes is None else sizes)
        case Links() | Sessions() | Notices() | Opaque():
            return payload, []


def shard_links(
    links: Sequence[LinkState], known: dict[str, FittedLink] | None = None
) -> tuple[list[Payload], list[str]]:
    """Divide links into LINKS payloads of bounded size. Also return log messages about links that were left out.

    Only the shards that have changed are sent again. So links to exits, which change with the mail, are kept apart from
    the links to all other members.

    There is always at least one payload, because having no links must be advertised too. `known` is updated, and spares
    the next call the encoding of unchanged links.
    """
    fitting, complaints = _fit_links(links, {} if known is None else known)
    to_exits = [item for item in fitting if not item.link.hop.startswith(PEER_PREFIX)]
    to_peers = [item for item in fitting if item.link.hop.startswith(PEER_PREFIX)]
    shards = _fill_shards(to_exits, LINKS_IN_SHARD_MAX)
    if to_peers:
        shards += _fill_shards(to_peers, PEERS_IN_SHARD_MAX)
    if len(shards) > SHARD_MAX + 1:
        complaints.append(f"only the first {SHARD_MAX + 1} shards of links are advertised")
    return [Links(tuple(shard)) for shard in shards[: SHARD_MAX + 1]], complaints


def _fill_shards(links: Sequence[FittedLink], count_max: int) -> list[list[LinkState]]:
    """Divide links into one or more lists, each of which fits into a payload and has at most `count_max` links."""
    shards: list[list[LinkState]] = [[]]
    size_bytes = 0
    for _, link, length_bytes in links:
        is_full = len(shards[-1]) >= count_max or size_bytes + length_bytes > PAYLOAD_BYTES_MAX
        if is_full and shards[-1]:
            shards.append([])
            size_bytes = 0
        shards[-1].append(link)
        size_bytes += length_bytes
    return shards


def _fit_info(info: NodeInfo) -> tuple[NodeInfo, list[str]]:
    """Return `info` with texts and tags that peers accept, and a complaint for each change."""
    changed: dict[str, object] = {}
    for item in dataclasses.fields(info):
        value = getattr(info, item.name)
        if isinstance(value, str):
            clean = "".join(letter if letter.isprintable() else "?" for letter in value)[:TEXT_MAX]
            if clean != value:
                changed[item.name] = clean
    complaints = [f"{name} of this node is too long or not printable and was changed" for name in changed]
    tags = fit_tags(info.tags)
    if set(tags) != set(info.tags):
        complaints.append(f"tags of this node: only {', '.join(tags) or 'none'} can be advertised")
    return dataclasses.replace(info, **changed, tags=tags), complaints  # type: ignore[arg-type]  # by the field's type


def _fit_links(links: Sequence[LinkState], known: dict[str, FittedLink]) -> tuple[list[FittedLink], list[str]]:
    earlier = dict(known)
    known.clear()
    fitting: list[FittedLink] = []
    complaints: list[str] = []
    for link in links:
        item = earlier.get(link.hop)
        if item is None or item.given != link:
            try:
                checked = check_link(_fit_classes(link))
            except UNFIT as error:
                complaints.append(f"link {link.hop[:TEXT_MAX]!r} is not advertised: {error}")
                continue
            item = FittedLink(link, checked, link_bytes(checked))
        if (count := len(item.link.classes)) < len(link.classes):
            complaints.append(f"link {link.hop[:TEXT_MAX]!r}: only {count} of its classes are advertised")
        known[link.hop] = item
        fitting.append(item)
    return fitting, complaints


def _fit_classes(link: LinkState) -> LinkState:
    """Return the link with only as many of its classes as fit into one record."""
    count = count_fitting(link.classes)
    return link if count == len(link.classes) else dataclasses.replace(link, classes=link.classes[:count])


def _fit_load(load: Load, sizes: LimitSizes) -> tuple[Load, list[str]]:
    """Return as much of `load` as fits into one payload, and complaints about what was left out."""
    classes: list[ClassLoad] = []
    complaints: list[str] = []
    full = load.full[:FULL_MAX]
    if len(full) < len(load.full):
        complaints.append(f"load: only the first {FULL_MAX} full links are advertised as full")
    if len(load.canaries.encode()) > CANARIES_BYTES_MAX:
        complaints.append("load: the report on canaries is too long to be advertised")
        load = dataclasses.replace(load, canaries="")
    left_bytes = PAYLOAD_BYTES_MAX - len(load.canaries.encode()) - sum(4 + len(hop.encode()) for hop in full)
    by_need = sorted(load.classes, key=lambda item: -item.backlog_count)
    for item in by_need if len(by_need) > CLASSES_MAX else load.classes:
        left_bytes -= 64 + len(item.class_id.encode("utf-8", "replace"))
        if len(classes) == CLASSES_MAX or left_bytes < 0:
            complaints.append(f"load: only the first {len(classes)} classes are advertised")
            break
        try:
            classes.append(check_class_load(item))
        except UNFIT as error:
            complaints.append(f"load of class {item.class_id[:TEXT_MAX]!r} is not advertised: {error}")
    limits, left_bytes = _fit_limits(load.limits, left_bytes, sizes)
    if len(limits) < len(load.limits):
        complaints.append("load: not all limits are advertised, so the nodes divide some of them equally")
    if load.evidence:  # it gets only the room that routing does not need
        load = dataclasses.replace(load, evidence=load.evidence[: min(EVIDENCE_MAX, left_bytes // EVIDENCE_BYTES)])
    if load.incidents and len(load.incidents.encode()) > left_bytes - EVIDENCE_BYTES * len(load.evidence):
        complaints.append("load: the incidents are not advertised, so people may be told of them twice")
        load = dataclasses.replace(load, incidents="")
    waiting = fit_waiting(load.waiting)
    return dataclasses.replace(load, classes=tuple(classes), waiting=waiting, limits=limits, full=full), complaints


def _fit_limits(limits: Sequence[LimitUse], left_bytes: int, sizes: LimitSizes) -> tuple[tuple[LimitUse, ...], int]:
    """Return the valid reports on limits that fit into `left_bytes`, and the bytes that are left then."""
    known = dict(sizes)
    sizes.clear()
    fitting = []
    for use in limits[:LIMITS_MAX]:
        measured, size_bytes = known.get(use.key, (None, 0))
        if measured != use:
            try:
                size_bytes = limit_use_bytes(use)
            except UNFIT:
                continue
        sizes[use.key] = use, size_bytes
        if size_bytes <= left_bytes:
            fitting.append(use)
            left_bytes -= size_bytes
    return tuple(fitting), max(0, left_bytes)


def fit_waiting(waiting: Sequence[WaitingMail]) -> tuple[WaitingMail, ...]:
    """Shorten a list of undelivered mail by class to the largest classes, and one entry that sums up the others.

    The list must be short, because it is advertised several times a second.
    """
    by_count = sorted(waiting, key=lambda item: (-item.count, item.class_id))
    named = [item for item in by_count if 0 < len(item.class_id) <= TEXT_MAX and item.class_id.isprintable()]
    if len(named) < len(by_count) or len(named) > WAITING_MAX:
        named = named[: WAITING_MAX - 1]  # the last entry is needed for the sum
    names = {item.class_id for item in named}
    others = [item for item in by_count if item.class_id not in names]
    if others:
        named.append(WaitingMail("", sum(item.count for item in others), min(item.oldest_at for item in others)))
    return tuple(named)
