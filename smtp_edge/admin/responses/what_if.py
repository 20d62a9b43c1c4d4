"""Converts the request of `smtpmesh what-if` into the router's terms, and the router's forecast into the response.

This module does no I/O.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from gossip.linkstate import Snapshot
from gossip.wire.payloads import read_fields
from router.decision import Hop, HopKind
from router.explain.whatif import Forecast, Hypothesis, WhatIfAnswer
from router.health.live_peers import is_live_peer
from router.limits.limit import PERIOD_MAX_S
from smtpmesh.admin.v1 import admin_pb2 as pb


class HypothesisError(ValueError):
    """A what-if request is not valid. The exception's text gives the reason and lists the valid choices."""


class NameLookup:
    """Resolves the names of nodes and smart hosts in a what-if request to their ids."""

    def __init__(self, nodes: Mapping[str, str], hosts: Iterable[str]) -> None:
        """Index the names. `nodes` maps node ids to names."""
        self._nodes = {**{node_id: node_id for node_id in nodes}, **{name: node_id for node_id, name in nodes.items()}}
        self._shown = sorted(nodes.values())
        self._hosts = sorted(set(hosts))

    def node(self, name: str) -> str:
        """Return the id of a node that is given by name or id. Raises HypothesisError."""
        if name not in self._nodes:
            raise HypothesisError(f"there is no node {name!r}; there are: {', '.join(self._shown)}")
        return self._nodes[name]

    def host(self, name: str) -> Hop:
        """Return the smart host with this name, with or without the prefix `host:`. Raises HypothesisError."""
        bare = name.removeprefix(f"{HopKind.SMART_HOST.value}:")
        if bare not in self._hosts:
            raise HypothesisError(f"there is no smart host {bare!r}; there are: {', '.join(self._hosts)}")
        return Hop(HopKind.SMART_HOST, bare)

    def either(self, name: str) -> str | Hop:
        """Return the node id or the smart host that has this name. Raises HypothesisError."""
        is_node = name in self._nodes
        is_host = name in self._hosts
        if is_node and is_host:
            raise HypothesisError(f"{name!r} is both a node and a smart host; write host:{name} for the host")
        if is_node:
            return self._nodes[name]
        if is_host or name.startswith(f"{HopKind.SMART_HOST.value}:"):
            return self.host(name)
        raise HypothesisError(
            f"there is no node or smart host {name!r}; there are the nodes {', '.join(self._shown)}"
            f" and the hosts {', '.join(self._hosts) or '(none)'}"
        )


def list_workers(snapshot: Snapshot) -> dict[str, list[str]]:
    """Return the ids of the workers of each node that has several, by the name of the node."""
    workers: dict[str, list[str]] = {}
    for node in snapshot.nodes:
        if node.info.machine:
            workers.setdefault(node.info.machine, []).append(node.node_id)
    return workers


def read_hypothesis(request: pb.WhatIfRequest, names: NameLookup, workers: Mapping[str, Sequence[str]]) -> Hypothesis:
    """Return the failures and slowdowns that the request assumes. Raises HypothesisError."""
    down = [names.either(member) for name in request.down for member in workers.get(name, [name])]
    for change in request.slow:
        if not (math.isfinite(change.factor) and change.factor >= 0):
            raise HypothesisError(f"{change.host}: the factor {change.factor:g} is not valid; it is 0 or more")
    if not (math.isfinite(request.load_mps) and request.load_mps >= 0):
        raise HypothesisError(f"a load of {request.load_mps:g} messages a second is not valid; it is more than 0")
    if not 0 <= request.period_s <= PERIOD_MAX_S:
        raise HypothesisError(f"a period of {request.period_s:g} s is not valid; it is a year at most")
    return Hypothesis(
        relays_down=frozenset(item for item in down if isinstance(item, str)),
        exits_down=frozenset(item for item in down if isinstance(item, Hop)),
        factors={names.host(change.host): change.factor for change in request.slow},
    )


def read_load(snapshot: Snapshot, at: Sequence[str]) -> dict[str, dict[str, float]]:
    """Return the messages per second that clients submit now, by class id and node id.

    If `at` names nodes, the load of each class is spread evenly over those nodes instead.
    """
    load_mps: dict[str, dict[str, float]] = {}
    for node in snapshot.nodes:
        for item in node.load.classes:
            if item.ingress_mmps and is_live_peer(node, snapshot):
                load_mps.setdefault(item.class_id, {})[node.node_id] = item.ingress_mmps / 1000
    if not at:
        return load_mps
    return {class_id: dict.fromkeys(at, sum(rates.values()) / len(at)) for class_id, rates in load_mps.items()}


def convert_answer(answer: WhatIfAnswer, names: Mapping[str, str], faults: Iterable[str] = ()) -> pb.ClassForecast:
    """Convert the what-if forecast for one destination class to a protobuf message. `names` maps node ids to names."""
    return pb.ClassForecast(
        class_id=answer.class_id, now=_convert(answer.now, names), then=_convert(answer.then, names), faults=faults
    )


def _convert(forecast: Forecast, names: Mapping[str, str]) -> pb.Forecast:
    def name(node_id: str) -> pb.NodeName:
        return pb.NodeName(node_id=node_id, name=names.get(node_id, ""))

    return pb.Forecast(
        offered_mps=forecast.offered_mps,
        delivered_mps=forecast.delivered_mps,
        bound_mps=forecast.bound_mps,
        exits=[
            pb.ExitForecast(**read_fields(item, hop=item.hop.id), share=forecast.share(item.hop))
            for item in forecast.exits
        ],
        transfers=[
            pb.TransferForecast(
                sender=name(sender),
                receiver=name(receiver),
                mps=mps,
                is_reserve=(sender, receiver) in forecast.reserves,
            )
            for sender, receiver, mps in forecast.transfers
        ],
        stranded=[name(node_id) for node_id in forecast.stranded],
    )
