"""Answers of the admin service as JSON, with every field under its name in the API."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from google.protobuf import json_format
from google.protobuf.message import Message


def to_json(answer: Message) -> str:
    """One answer, indented."""
    return json.dumps(_to_dict(answer), indent=2, ensure_ascii=False)


def to_json_of(answers: Mapping[str, Message], *, alone: bool) -> str:
    """The answers of a node's workers by their names. `alone`: only one, whose fields stand outside as well;
    without a name nowhere else.
    """
    workers = {name: _to_dict(answer) for name, answer in answers.items()}
    whole = {**next(iter(workers.values()))} if alone else {}
    return to_json_object(whole if "" in workers else {**whole, "workers": workers})


def to_json_object(values: Mapping[str, Any]) -> str:
    """Any values, indented."""
    return json.dumps(values, indent=2, ensure_ascii=False)


def to_json_line(answer: Message) -> str:
    """One answer without line breaks."""
    return json.dumps(_to_dict(answer), ensure_ascii=False)


def _to_dict(answer: Message) -> dict[str, Any]:
    return json_format.MessageToDict(
        answer, preserving_proto_field_name=True, always_print_fields_with_no_presence=True
    )
