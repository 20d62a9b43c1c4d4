"""Builds settings from a few routes, with two smart hosts for them to use."""

from typing import Any

from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section

HOSTS = [{"name": "h", "host": "a.example"}, {"name": "account", "host": "b.example", "user": "b"}]


def load(*routes: dict[str, Any], **sections: Any) -> Settings:
    named = [{"name": f"r{number}", "via": ["h"], **route} for number, route in enumerate(routes)]
    return parse_section(Settings, {"node": {"name": "a"}, "smart_host": HOSTS, "route": named, **sections})
