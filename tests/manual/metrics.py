"""The page of metrics, from their help texts, and of alerts, from the rules and their comments."""

from dataclasses import replace

from prometheus_client.metrics_core import Metric

from smtp_edge.admin.metrics.families import build_families
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.findings import Finding
from tests.manual.alerts import Alert, read_alerts
from tests.manual.markdown import build_entry, build_page, convert_plain, list_code, wrap
from tests.unit.smtp_edge.admin.metric_samples import SAMPLE

METRICS = """
    With `[metrics] listen = "127.0.0.1:9427"`, a node serves these metrics at `/metrics` for Prometheus. There is no
    authentication, so use an address that only your monitoring reaches.
"""
ALERTS = """
    The file `deploy/monitoring/alerts.yml` has these rules. They expect the scrape job to be called `smtpmesh`. An
    alert that shows a [finding](on-call.md) has the level of that finding, unless its entry names another.
    An alert that fires goes on while its trouble gets worse. So a warning may fire beside the critical alert that
    follows it, which Alertmanager's `inhibit_rules` can mute.
"""
SUFFIXES = {"counter": "_total", "info": "_info"}
CAUSES_NAMED_MAX = 10


def render() -> str:
    """Return the page."""
    sample = replace(SAMPLE, findings=(Finding(Cause.QUOTA, "provider", Cause.QUOTA.level, ""),))
    metrics = "\n".join(map(describe_metric, build_families(sample)))
    alerts = "\n".join(map(describe_alert, read_alerts()))
    return build_page("Metrics and alerts", ["## Metrics", wrap(METRICS), metrics, "## Alerts", wrap(ALERTS), alerts])


def describe_metric(family: Metric) -> str:
    """Return the entry of a metric."""
    # A family has the names of its labels only in this private attribute, unless it has samples.
    labels = family.samples[0].labels if family.samples else family._labelnames
    facts = [family.type, f"label{'s' * (len(labels) > 1)} {list_code(labels)}" if labels else ""]
    return build_entry(f"`{family.name}{SUFFIXES.get(family.type, '')}`", facts, convert_plain(family.documentation))


def describe_alert(alert: Alert) -> str:
    """Return the entry of an alert."""
    text = convert_plain(alert.comment)
    if 0 < len(alert.causes) <= CAUSES_NAMED_MAX:
        text = f"Shows {', '.join(f'[{cause}](on-call.md#{cause})' for cause in alert.causes)}. {text}".strip()
    wait = "at once" if alert.wait == "0m" else f"after {alert.wait.replace('m', ' min').replace('h', ' h')}"
    return build_entry(f"`{alert.name}`", [alert.severity, wait], text)
