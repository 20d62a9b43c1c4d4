"""Builds read-only copies of the routing graph for sinks and operators, and formats them as DOT, GraphML or JSON.

`docs/automation.md` documents the attributes. A copy shares no mutable object with the router's own graph. It is
read-only nevertheless, because one copy serves many messages and sinks. Nodes and edges are sorted, so equal graphs
give equal text and equal results of searches.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any

lazy import networkx as nx  # the API of sinks imports this module for `MeshGraph`, and starts faster without networkx

type MeshGraph = nx.DiGraph[str]
Attributes = Mapping[str, Any]


class _LockableAttributes(dict[str, Any]):
    """A dictionary of graph attributes that refuses changes once `locked` is set.

    It is needed because `nx.freeze` protects only the structure of a graph.
    """

    locked = False

    def __reduce__(self) -> tuple[type, tuple[dict[str, Any]]]:
        """Make a deep copy of this object a plain dictionary, which can be changed."""
        return dict, (dict(self),)

    def _check(self) -> None:
        if self.locked:
            raise nx.NetworkXError("the routing graph is read-only: change a copy, graph.copy()")

    @staticmethod
    def _guard(change: Callable[..., Any]) -> Any:
        """Wrap a method that changes a dictionary, so that it raises once the dictionary is locked."""

        def guarded(self: _LockableAttributes, *arguments: Any, **named: Any) -> Any:
            self._check()
            return change(self, *arguments, **named)

        return guarded

    __setitem__ = _guard(dict.__setitem__)
    __delitem__ = _guard(dict.__delitem__)
    __ior__ = _guard(dict.__ior__)
    clear = _guard(dict.clear)
    pop = _guard(dict.pop)
    popitem = _guard(dict.popitem)
    setdefault = _guard(dict.setdefault)
    update = _guard(dict.update)


def build_read_only(
    nodes: Mapping[str, Attributes], edges: Mapping[tuple[str, str], Attributes], attributes: Attributes
) -> MeshGraph:
    """Build a graph that raises `nx.NetworkXError` at any attempt to change its structure or its attributes."""
    graph: Any = nx.DiGraph()
    graph.node_attr_dict_factory = graph.edge_attr_dict_factory = _LockableAttributes
    graph.graph = _LockableAttributes(attributes)
    graph.add_nodes_from((node, nodes[node]) for node in sorted(nodes))
    graph.add_edges_from((*ends, edges[ends]) for ends in sorted(edges))
    for lockable in (graph.graph, *graph.nodes.values(), *graph.edges.values()):
        lockable.locked = True
    frozen: MeshGraph = nx.freeze(graph)
    return frozen


def copy_read_only(graph: MeshGraph, rename: Callable[[str], str] = str) -> MeshGraph:
    """Return a read-only copy of a graph. `rename` gives the new key of each node, also in the attribute `source`."""
    source = {"source": rename(graph.graph["source"])} if "source" in graph.graph else {}
    return build_read_only(
        {rename(node): attributes for node, attributes in graph.nodes.items()},
        {(rename(tail), rename(head)): attributes for (tail, head), attributes in graph.edges.items()},
        {**graph.graph, **source},
    )


# -- text formats ------------------------------------------------------------------------------------------------------


def format_json(graph: MeshGraph) -> str:
    """Return the graph in the node-link format of networkx, which D3 reads too."""
    return json.dumps(nx.node_link_data(graph, edges="edges"), indent=2)


def format_graphml(graph: MeshGraph) -> str:
    """Return the graph as a GraphML document."""
    plain: MeshGraph = nx.DiGraph(**_flatten(graph.graph))
    plain.add_nodes_from((_printable(node), _flatten(attributes)) for node, attributes in graph.nodes.items())
    plain.add_edges_from(
        (_printable(tail), _printable(head), _flatten(attributes)) for (tail, head), attributes in graph.edges.items()
    )
    return "\n".join(nx.generate_graphml(plain, named_key_ids=True))


def format_dot(graph: MeshGraph) -> str:
    """Return the graph in the DOT language of Graphviz, with labels for a drawing."""
    lines = [f"graph {_list_for_dot({**graph.graph, 'rankdir': 'LR'})}"]
    for node, attributes in graph.nodes.items():
        drawn = {"label": _label(attributes["name"]), "shape": "ellipse" if attributes["kind"] == "relay" else "box"}
        lines.append(f"{_quote(node)} {_list_for_dot({**attributes, **drawn})}")
    for (tail, head), attributes in graph.edges.items():
        # To Graphviz, `weight` is how short an edge should be drawn, and must be an integer.
        named = {"rank_weight" if key == "weight" else key: item for key, item in attributes.items()}
        label = f"weight {attributes['weight']:g}, {attributes['capacity_mps']:.0f}/s"
        lines.append(f"{_quote(tail)} -> {_quote(head)} {_list_for_dot({**named, 'label': label})}")
    return "digraph smtpmesh {\n" + "".join(f"  {line};\n" for line in lines) + "}"


FORMATS: Mapping[str, Callable[[MeshGraph], str]] = {"dot": format_dot, "graphml": format_graphml, "json": format_json}


def _flatten(attributes: Attributes) -> dict[str, Any]:
    """Join tags with commas and make text printable: GraphML and DOT have no lists, and XML no control characters."""
    joined = {key: ",".join(item) if isinstance(item, tuple) else item for key, item in attributes.items()}
    return {key: _printable(item) if isinstance(item, str) else item for key, item in joined.items()}


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _list_for_dot(attributes: Attributes) -> str:
    return "[" + ", ".join(f"{key}={_quote(str(item))}" for key, item in _flatten(attributes).items()) + "]"


def _quote(text: str) -> str:
    """Quote text for DOT. Backslashes are doubled, or one could escape the closing quote or start a label's `\\N`."""
    return '"' + _printable(text).replace("\\", "\\\\").replace('"', '\\"') + '"'


def _label(name: str) -> str:
    """Escape ampersands, because Graphviz replaces HTML entities in labels."""
    return name.replace("&", "&amp;")
