"""Builds the state of the cluster that every view of the console gets, from a sample and the message rates.

The console's scripts only draw. Every figure and every state is computed here, where tests can check it. This module
does no I/O.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from smtp_edge.admin.client.health import show_finding
from smtp_edge.admin.wording import name_hop, omit_events
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.base.monitoring.findings import Cause, Finding
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.tools.web.nodes import Json
from smtp_edge.tools.web.rates import Key
from smtp_edge.tools.web.sample import Sample

DEPARTED = {"left": "has left", "revoked": "is revoked"}
"""The states of nodes that are no longer part of the cluster, with their descriptions."""
HOST, PEER, MX = "host:", "peer:", "mx:"
MX_NAME = "MX hosts"
"""The name under which all direct deliveries are shown together, because there are too many MX hosts to list."""
RELAY_STATES = {Cause.QUEUE_FAILS: "accepts no mail", Cause.OVERLOADED: "accepts no mail", Cause.DRAINING: "draining"}
EXIT_STATES = {Cause.EXIT_REFUSING: "refusing mail", Cause.EXIT_DOWN: "down", Cause.HOST_DRAINED: "draining"}
"""The words for a relay and for a smart host that are the subject of a finding. The first that applies is shown."""
CLASSES_MAX = 50
"""Most classes that are named, because each domain that is delivered directly is a class."""


def build_page(sample: Sample, rates: Mapping[Key, float]) -> Json:
    """Build the cluster's state from one poll. The key `events` is added later, because it needs earlier polls."""
    names = {node.node_id: node.name for node in sample.nodes}
    down = {(link.origin_name, name_hop(link.hop, names)) for link in sample.links if link.state == "down"}
    flows = [flow for flow in _build_flows(rates, names) if (flow["from"], flow["to"]) not in down]
    relays = [_build_relay(node, sample) for node in sorted(sample.nodes, key=_order_node)]
    exits = _build_exits(sample, flows, {relay["name"] for relay in relays if relay["present"]})
    return {
        "at": sample.at,
        "cluster": sample.relays[sample.seen_by].status.cluster_id,
        "seen_by": sample.seen_by,
        "missing": sample.missing,
        "findings": [show_finding(finding) for finding in sample.findings],
        "relays": relays,
        "exits": exits,
        "flows": flows,
        "classes": _order_classes(sample, flows),
        "limits": _build_limits(sample, rates),
        "learned_limits": [
            {"name": link.hop_label, "relay": link.origin_name, "text": link.learned_limits}
            for link in sample.links
            if link.learned_limits
        ],
        "totals": _build_totals(relays, exits, rates),
    }


def split_numbers(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key for a name, so that mx2 comes before mx10."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)]


def _order_node(node: Any) -> tuple[str, list[tuple[int, str]]]:
    return node.zone, split_numbers(node.name)


def _build_flows(rates: Mapping[Key, float], names: Mapping[str, str]) -> list[Json]:
    """Return the recent rate of accepted mail from each relay to each next hop, by class."""
    found: dict[tuple[str, str, bool, str], float] = defaultdict(float)
    for (relay, class_id, hop, outcome), mps in rates.items():
        if outcome == "accepted":
            name = MX_NAME if hop.startswith(MX) else name_hop(hop, names)
            found[relay, name, hop.startswith(PEER), class_id] += mps
    return [
        {"from": relay, "to": hop, "to_relay": to_relay, "class": class_id, "mps": round(mps, 2)}
        for (relay, hop, to_relay, class_id), mps in sorted(found.items())
    ]


def _build_status(tone: str, text: str, detail: str = "") -> Json:
    return {"tone": tone, "text": text, "detail": detail}


def _build_relay(node: Any, sample: Sample) -> Json:
    """Return a relay's entry. If the relay did not answer, its waiting mail is what it last told the others."""
    answers = sample.relays.get(node.name)
    backlogs = omit_events(answers.queue.classes if answers is not None else node.waiting)
    present = node.state != "unreachable" and node.state not in DEPARTED
    return {
        "name": node.name or node.node_id[:8],
        "node_id": node.node_id,
        "zone": node.zone,
        "software": node.software,
        "status": _describe_relay(node, sample),
        "listed": node.state not in DEPARTED,
        "present": present,
        "asked": answers is not None,
        "draining": answers.status.orders.HasField("drain") if answers is not None else node.draining,
        "clients_mps": round(sum(backlog.ingress_mps for backlog in node.backlogs), 1) if present else 0.0,
        "waiting": sum(backlog.count for backlog in backlogs),
        "oldest_s": round(max((backlog.oldest_s for backlog in backlogs if backlog.count), default=0)),
        "held": answers.queue.held if answers is not None else 0,
        "free_bytes": answers.status.room.free_bytes if answers is not None else 0,
    }


def _find_state(states: Mapping[Cause, str], name: str, sample: Sample) -> list[tuple[Finding, str]]:
    """Return the findings with these causes about the subject `name`, each with its word."""
    about = {finding.cause: finding for finding in sample.findings if finding.subject == name}
    return [(about[cause], word) for cause, word in states.items() if cause in about]


def _describe_relay(node: Any, sample: Sample) -> Json:
    if node.state in DEPARTED:
        return _build_status("dim", DEPARTED[node.state])
    if node.state == "unreachable":
        return _build_status("bad", "unreachable", f"for {duration(node.since_s)}")
    if found := _find_state(RELAY_STATES, node.name, sample):
        finding, word = found[0]
        return _build_status("bad" if finding.critical else "warn", word, finding.text)
    if node.overloaded or node.draining:  # gossip tells this much of a node that cannot be asked
        return _build_status("bad", "accepts no mail") if node.overloaded else _build_status("warn", "draining")
    if node.name not in sample.relays:
        return _build_status("warn", "cannot be asked", "The other relays still see it as a member.")
    return _build_status("good", "in use")


def _build_exits(sample: Sample, flows: Sequence[Json], present: set[str]) -> list[Json]:
    """Return an entry for each smart host, and one entry for all MX hosts together."""
    links: dict[str, list[Any]] = defaultdict(list)
    for link in sample.links:
        if link.origin_name in present and link.hop.startswith(HOST):
            links[link.hop.removeprefix(HOST)].append(link)
    delivered: dict[str, float] = defaultdict(float)
    for flow in flows:
        if not flow["to_relay"]:
            delivered[flow["to"]] += flow["mps"]
    names = sorted(links, key=split_numbers) + ([MX_NAME] if MX_NAME in delivered else [])
    return [_build_exit(name, links[name], sample, delivered[name]) for name in names]


def _build_exit(name: str, links: Sequence[Any], sample: Sample, mps: float) -> Json:
    """Return an exit's entry. Of relays that did not answer, only the advertised states of their links are known."""
    relays, status = sorted(link.origin_name for link in links), _build_status("good", "in use")
    affected = {word: {link.origin_name for link in links if link.state == word} for word in EXIT_STATES.values()}
    reasons = dict.fromkeys(affected, "")
    for finding, word in _find_state(EXIT_STATES, name, sample):
        affected[word], reasons[word] = affected[word].union(finding.nodes), finding.text
    if word := next((word for word, names in affected.items() if names), ""):
        status = _build_status("warn" if word == "draining" else "bad", word, reasons[word])
        if not affected[word].issuperset(relays):
            detail = ": ".join(filter(None, (", ".join(sorted(affected[word])), reasons[word])))
            status = _build_status("warn", f"{word} for some relays", detail)
    return {
        "name": name,
        "status": status,
        "relays": relays,
        "in_use": bool(set(relays).difference(*affected.values())),
        "draining_for": sorted(affected["draining"]),
        "mps": round(mps, 1),
        "latency_s": round(max((link.latency_s for link in links if link.state != "down"), default=0.0), 3),
        "classes": sorted({class_id for link in links for class_id in link.classes}),
    }


def _order_classes(sample: Sample, flows: Sequence[Json]) -> list[str]:
    """Return the class ids with `default` first and the rest by name, so that each class keeps its colour."""
    class_ids = {route.class_id for answers in sample.relays.values() for route in answers.routes.routes}
    class_ids.update(flow["class"] for flow in flows)
    return sorted(class_ids, key=lambda name: (name != "default", name.startswith(MX), name))[:CLASSES_MAX]


def _build_limits(sample: Sample, rates: Mapping[Key, float]) -> list[Json]:
    """Return each limit of an exit once. Every relay knows the cluster's use of a quota, so the highest count wins."""
    accepted: dict[str, float] = defaultdict(float)
    for (_, _, hop, outcome), mps in rates.items():
        accepted[hop] += mps if outcome == "accepted" else 0
    found: dict[tuple[str, str], Json] = {}
    for relay, answers in sample.relays.items():
        for item in answers.routes.limits:
            first = {"hop": item.hop, "name": item.label, "limit": item.limit, "count": item.count}
            limit = found.setdefault(
                (item.hop, item.limit), first | {"used": None, "parts": {}, "mps": round(accepted[item.hop], 1)}
            )
            if item.HasField("used"):
                limit["used"] = max(limit["used"] or 0, item.used)
            else:
                limit["parts"][relay] = item.part
    return sorted(found.values(), key=lambda limit: split_numbers(limit["name"]))


def _build_totals(relays: Sequence[Json], exits: Sequence[Json], rates: Mapping[Key, float]) -> dict[str, float]:
    present = [relay for relay in relays if relay["present"]]
    failed = [mps for (_, name, _, outcome), mps in rates.items() if outcome != "accepted" and name != EVENTS_CLASS]
    return {
        "clients_mps": round(sum(relay["clients_mps"] for relay in present), 1),
        "delivered_mps": round(sum(exit_["mps"] for exit_ in exits if exit_["name"] != EVENTS_CLASS), 1),
        "failed_mps": round(sum(failed), 1),
        "waiting": sum(relay["waiting"] for relay in present),
        "held": sum(relay["held"] for relay in present),
        "oldest_s": max((relay["oldest_s"] for relay in present), default=0),
        "relays": sum(relay["listed"] for relay in relays),
        "relays_in_use": sum(relay["status"]["tone"] != "bad" and not relay["draining"] for relay in present),
        "hosts": sum(bool(exit_["relays"]) for exit_ in exits),
        "hosts_in_use": sum(exit_["in_use"] for exit_ in exits),
    }
