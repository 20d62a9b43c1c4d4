"""Adapts the `dkim` sinks to the providers that replace header fields, so that signatures survive them.

A message is signed before its route is known, and an alias, a table, a reload or an operator can send it to any smart
host later. So all smart hosts of the configuration count for every message.
"""

from msgspec.structs import replace

from smtp_edge.config.presets import find_provider
from smtp_edge.config.providers import PROVIDERS
from smtp_edge.config.settings import Settings, SinkSettings, SmartHostSettings


def complete_sinks(settings: Settings) -> tuple[SinkSettings, ...]:
    """Return the [[sink]] sections, with the default of the setting `unsigned` filled in for each `dkim` sink."""
    if not any(sink.use == "dkim" for sink in settings.sink):
        return settings.sink
    default = {"unsigned": sorted({name for host in settings.smart_host for name in _list_replaced(host)})}
    return tuple(replace(sink, with_=default | sink.with_) if sink.use == "dkim" else sink for sink in settings.sink)


def _list_replaced(host: SmartHostSettings) -> tuple[str, ...]:
    """Return the header fields that a smart host may replace. One that only other nodes know may be any provider."""
    if provider := find_provider(host):
        return provider.replaces
    if host.elsewhere:
        return tuple(name for provider in PROVIDERS.values() for name in provider.replaces)
    return ()
