"""Builds the console's list of changes, by comparing the states of relays and smart hosts between two polls."""

from __future__ import annotations

from collections.abc import Iterator

from smtp_edge.tools.web.nodes import Json


def find_events(before: Json, after: Json) -> Iterator[Json]:
    """Yield an event for each relay that has joined, and for each relay or exit whose state has changed.

    An event has a time, a name, a text that follows the name ("is down"), and a `kind`, which is the new state's tone.
    """
    for group in ("relays", "exits"):
        known = {item["name"]: item["status"]["text"] for item in before[group]}
        for item in after[group]:
            name, status = item["name"], item["status"]
            if name not in known and group == "relays":
                yield {"at": after["at"], "name": name, "text": "has joined", "kind": "info"}
            elif known.get(name, status["text"]) != status["text"]:
                yield {"at": after["at"], "name": name, "text": _describe(status["text"]), "kind": status["tone"]}


def _describe(state: str) -> str:
    """Make a predicate of a state's text: "down" becomes "is down", and "has left" stays as it is."""
    if state == "in use":
        return "is in use again"
    return state if state.startswith(("is ", "has ", "accepts ", "cannot ")) else f"is {state}"
