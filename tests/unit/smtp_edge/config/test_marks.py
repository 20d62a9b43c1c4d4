"""The marks in the annotations of keys, from which the lists of keys are derived."""

from pathlib import Path

from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.config.values.marks import Mark
from smtp_edge.config.values.section import list_keys, list_marked

FOR_ALL_PROTOCOLS = [
    "name",
    "provider",
    "region",
    "reached_by",
    "elsewhere",
    "protocol",
    "tls_ca",
    "tls_version_min",
    "cost",
    "backup",
    "share",
    "messages_per_minute",
    "limits",
    "recipients_max",
    "tags",
    "size_bytes_max",
    "reserve",
    "connections_max",
    "add_headers",
    "canary",
    "canary_from",
]


def test_each_key_of_a_smart_host_says_for_which_protocols_it_is():
    """Give a new key the mark SMTP_ONLY, API_ONLY or LOGIN. If it has an effect with all protocols, list it above."""
    marked = [
        key for mark in (Mark.SMTP_ONLY, Mark.API_ONLY, Mark.LOGIN) for key in list_marked(SmartHostSettings, mark)
    ]
    assert not set(list_keys(SmartHostSettings)).difference(marked, FOR_ALL_PROTOCOLS), "these keys are undecided"
    assert sorted([*marked, *FOR_ALL_PROTOCOLS]) == sorted(list_keys(SmartHostSettings))


def test_a_mark_is_no_part_of_a_keys_type():
    assert "socket" in list_marked(SmartHostSettings, Mark.LOCAL_SERVER)
    assert list_keys(SmartHostSettings)["socket"].type == Path | None
