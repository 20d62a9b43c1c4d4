"""Translates `POST order` and `POST sender`, which scripts use, into the admin calls that the buttons make."""

from collections.abc import Awaitable, Callable
from typing import Literal

import msgspec

from smtp_edge.tools.web.nodes import Json

MakeCall = Callable[[str, Json, str], Awaitable[Json]]
"""Makes a call of `calls.CALLS`, given its name, the fields of its request, and the name of a node if it needs one."""
SENDER_CALLS = {"stop": "StopSender", "resume": "ResumeSender", "release": "ReleaseSenderMail"}


class DrainOrder(msgspec.Struct):
    """The body of POST /order."""

    order: Literal["drain", "undrain"]
    kind: Literal["relay", "host"]
    name: str

    async def give(self, call: MakeCall) -> Json:
        """Return the nodes at which the order is `done`, and the `missing` ones. Raises RequestError."""
        if self.kind == "relay":
            result = await call(f"{self.order.title()}Node", {}, self.name)
        else:
            result = await call(f"{self.order.title()}Host", {"host": self.name}, "")
        return {"done": list(result["answers"]), "missing": result["missing"]}


class SenderOrder(msgspec.Struct):
    """The body of POST /sender."""

    order: Literal["stop", "resume", "release"]
    name: str
    dry_run: bool
    reason: str = ""

    async def give(self, call: MakeCall) -> Json:
        """Return the sender's `name`, how many `deliveries` were changed or are `still_held`, and `missing` nodes."""
        fields = {"name": self.name, "reason": self.reason, "dry_run": self.dry_run}
        result = await call(SENDER_CALLS[self.order], fields, "")
        answers = list(result["answers"].values())
        return {
            "name": self.name if self.order == "release" else answers[0]["name"],
            "deliveries": sum(answer["deliveries"] for answer in answers),
            "still_held": sum(answer.get("still_held", 0) for answer in answers),
            "missing": result["missing"],
        }
