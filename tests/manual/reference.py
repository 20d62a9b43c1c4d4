"""The generated pages, each with the function that returns its text."""

from tests.manual import causes, commands, keys, log_events, metrics, routing_table, sinks

RENDERERS = {
    "on-call.md": causes.render,
    "reference-commands.md": commands.render,
    "reference-keys.md": keys.render,
    "reference-sinks.md": sinks.render,
    "reference-routing.md": routing_table.render,
    "reference-metrics.md": metrics.render,
    "reference-log.md": log_events.render,
}
