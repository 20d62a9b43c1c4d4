"""Converts a snapshot of a node's state (`MetricsSample`) into Prometheus metrics. This module does no I/O.

Names follow https://prometheus.io/docs/practices/naming/: they use base units, and counters end in `_total`. Every
label has a bounded number of values. The busiest `CLASSES_MAX` destination classes and `HOPS_MAX` next hops appear
under their own names, and the rest are combined under the name `other`.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import accumulate, islice

from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)

from gossip.pki.expiry import CertificateEnd
from gossip.status import GossipStats, MemberState
from router.decision import HopState
from smtp_edge import __version__
from smtp_edge.admin.metrics.sample import HOPS_MAX, OTHER, MetricsSample, SentBytes
from smtp_edge.base.monitoring.causes import Cause, Variant
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.histogram import DELAY_BOUNDS_S, Histogram
from smtp_edge.base.monitoring.log_stream import read_log_loss
from smtp_edge.base.monitoring.overload import Overload, Readings
from smtp_edge.core.queue.entry import ClassBacklog, QueueSummary
from smtp_edge.setup.reload import ActiveConfiguration

CLASSES_MAX = 50
"""Most destination classes that get a label of their own."""
CERTIFICATES_MAX = 50
"""The most certificates whose expiry date is exported as a metric. Those that expire first are chosen."""


def build_families(sample: MetricsSample) -> Iterator[Metric]:
    """Yield all Prometheus metric families for a snapshot of the node's state."""
    about = {"version": __version__, "node_id": sample.node_id, "node": sample.name, "cluster": sample.cluster}
    yield InfoMetricFamily("smtpmesh_build", "Version, id, name and cluster of this node.", about)
    yield _build_findings(sample.findings)
    text = "1 for each smart host whose finding exit-refusing is only because of a rate."
    limiting = (finding.subject for finding in sample.findings if finding.variant is Variant.RATE)
    yield _gauges("smtpmesh_finding_rate_limit", text, "subject", dict.fromkeys(limiting, 1))
    yield _gauge("smtpmesh_uptime_seconds", "Time since the node started.", sample.uptime_s)
    yield _gauge("smtpmesh_draining", "1 while this node drains, by an operator's order.", float(sample.draining))
    yield _gauge("smtpmesh_pinned_classes", "Classes that an operator pinned to one next hop.", sample.pinned)
    yield _counter("smtpmesh_plans", "Times that this node has searched the graph for paths.", sample.plans)
    text = "Times that a link became full, so that a share of its mail took other paths."
    yield _counter("smtpmesh_plan_shares_moved", text, sample.shares_moved)
    yield from _build_configuration(sample.configuration)
    yield _build_certificates(sample.ends)
    text = "Changed certificates, secrets and tables that cannot be used; smtpmesh health names them."
    yield _gauge(
        "smtpmesh_files_unusable", text, sum(finding.cause == Cause.FILE_UNUSABLE for finding in sample.findings)
    )
    yield from _build_overload(sample.pressure, sample.readings)
    text = "1 while waiting mail should have a second copy, and may have none."
    yield _gauge("smtpmesh_copies_missing", text, float(sample.copies.wanted and not sample.copies.keeper))
    yield from _build_relay(sample.counters)
    yield from _build_senders(sample.counters)
    yield from _build_feedback(sample)
    yield from _build_attempts(sample.counters)
    text = "Time from acceptance at the first node until an exit takes a recipient. Direct delivery is named mx."
    yield _histograms("smtpmesh_delivery_delay_seconds", text, ("route", "exit"), sample.delays.items())
    text = "Time from sending a canary until this node received it or read it from the mailbox."
    round_trips = (((name,), histogram) for name, histogram in sample.round_trips.items())
    yield _histograms("smtpmesh_canary_round_trip_seconds", text, ("exit",), round_trips)
    yield from _build_queue(sample.queue, sample.at)
    yield from _build_hops(sample)
    yield from _build_gossip(sample.gossip)
    states = {state.value: sample.members.get(state, 0) for state in MemberState}
    yield _gauges("smtpmesh_gossip_members", "Members of the cluster as this node sees them.", "state", states)
    text = "1 for each node that was forgotten, or was drained and then stopped."
    yield _gauges("smtpmesh_gossip_departed", text, "node_id", dict.fromkeys(sample.departed[:HOPS_MAX], 1))
    yield _gauge("smtpmesh_event_watchers", "Clients that watch events (smtpmesh monitor).", sample.watchers)


def _build_findings(findings: Iterable[Finding]) -> Metric:
    text = "1 for each finding of this node, as smtpmesh health shows it."
    family = GaugeMetricFamily("smtpmesh_finding", text, labels=["cause", "subject", "level"])
    for finding in findings:
        family.add_metric([str(finding.cause), finding.subject, finding.level.word], 1)
    return family


def _build_certificates(ends: Iterable[CertificateEnd]) -> Metric:
    text = "When certificates end: those of this node, its listeners, its smart hosts, the CA and other nodes."
    family = GaugeMetricFamily("smtpmesh_certificate_expires_timestamp_seconds", text, labels=["kind", "name"])
    first: dict[tuple[str, str], float] = {}
    for end in islice(ends, CERTIFICATES_MAX):
        first.setdefault((end.kind.name.lower(), end.name), end.not_after.timestamp())
    for labels, value in first.items():
        family.add_metric(labels, value)
    return family


def _build_configuration(configuration: ActiveConfiguration) -> Iterator[Metric]:
    text = "When the current configuration was loaded: at the start, or by a reload."
    yield _gauge("smtpmesh_configuration_timestamp_seconds", text, configuration.at.timestamp())
    text = "0 if the last reload was refused; smtpmesh status shows why."
    yield _gauge("smtpmesh_configuration_reload_successful", text, float(not configuration.mistakes))
    text = "Settings that differ in the file and need a restart."
    yield _gauge("smtpmesh_configuration_restart_needed", text, len(configuration.restart))


def _build_overload(pressure: Overload, readings: Readings) -> Iterator[Metric]:
    text = "How much more mail this node can take, from 1 (no limit is near) to 0 (none)."
    yield _gauge("smtpmesh_headroom_ratio", text, pressure.headroom_permille / 1000)
    yield _gauge(
        "smtpmesh_overloaded", "1 while this node refuses mail because it is overloaded.", float(pressure.overloaded)
    )
    text = "1 while the queue cannot be written; smtpmesh status shows why."
    yield _gauge("smtpmesh_queue_trouble", text, float(bool(readings.trouble)))
    yield _gauge("smtpmesh_disk_free_bytes", "Free space on the file system of node.data_dir.", readings.free_bytes)
    yield _gauge("smtpmesh_queue_entries", "Undelivered messages in the queue.", readings.entries)


def _build_relay(counters: Counters) -> Iterator[Metric]:
    for name, text, value in (
        ("smtpmesh_messages_accepted", "Messages accepted: answered 250 after the final dot.", counters.accepted),
        ("smtpmesh_messages_passed", "Messages relayed while their client waited, and never stored.", counters.passed),
        ("smtpmesh_deliveries_relayed", "Deliveries that a next hop accepted.", counters.relayed),
        ("smtpmesh_deliveries_deferred", "Times that a delivery was deferred to a later attempt.", counters.deferred),
        ("smtpmesh_deliveries_failed", "Deliveries that were refused permanently, or expired.", counters.failed),
        (
            "smtpmesh_transfers_repeated",
            "Transfers from other nodes that were repeated, recognised and not stored twice.",
            counters.duplicates_dropped,
        ),
        ("smtpmesh_log_lines_dropped", "Lines that could not be written to the log.", read_log_loss().lines),
        ("smtpmesh_takeovers", "Dead nodes of which this one took over mail.", counters.takeovers),
        ("smtpmesh_messages_taken_over", "Messages taken over from dead nodes.", counters.messages_taken_over),
        (
            "smtpmesh_ownership_lost",
            "Times that others declared this node dead and took over mail, although it came back.",
            counters.ownership_lost,
        ),
    ):
        yield _counter(name, text, value)


def _build_senders(counters: Counters) -> Iterator[Metric]:
    text = "Times that mail was deferred, refused or held because its sender was above a limit."
    actions = {action: counters.above_limit[action] for action in ("defer", "refuse", "hold")}
    yield _counters("smtpmesh_sender_above_limit", text, "action", actions)
    text = "Deliveries that are held because their sender was above a limit."
    yield _gauge("smtpmesh_sender_held_deliveries", text, counters.held_above_limit)
    yield _gauge("smtpmesh_senders_stopped", "Senders that an operator has stopped.", counters.senders_stopped)


def _build_feedback(sample: MetricsSample) -> Iterator[Metric]:
    yield _gauge("smtpmesh_suppressed_addresses", "Addresses that get no mail.", sample.suppressed_count)
    text = "Later bounces and complaints whose message no node has found yet."
    yield _gauge("smtpmesh_feedback_waiting_reports", text, sample.waiting_reports_count)
    text = "Reports that were received, matched, ambiguous, displaced or expired. Those by mail have no exit."
    yield _count_results("smtpmesh_feedback_reports", text, sample.counters.reports)
    text = "Requests to a provider's webhook that were accepted, refused or unauthorized."
    yield _count_results("smtpmesh_feedback_requests", text, sample.counters.webhook_requests)


def _count_results(name: str, text: str, counts: Mapping[tuple[str, str], int]) -> Metric:
    family = CounterMetricFamily(name, text, labels=["exit", "result"])
    for labels, count in sorted(counts.items()):
        family.add_metric(labels, count)
    return family


def _build_attempts(counters: Counters) -> Iterator[Metric]:
    text = "Delivery attempts, by next hop and outcome."
    family = CounterMetricFamily("smtpmesh_attempts", text, labels=["next_hop", "outcome"])
    hops: Counter[str] = Counter()
    for (_, hop, _), count in counters.attempts.items():
        hops[hop] += count
    named = {hop for hop, _ in hops.most_common(HOPS_MAX)}
    counts: Counter[tuple[str, str]] = Counter()
    for (_, hop, outcome), count in counters.attempts.items():
        counts[hop if hop in named else OTHER, outcome] += count
    for labels, count in counts.items():
        family.add_metric(labels, count)
    yield family


def _build_queue(queue: QueueSummary, at: datetime) -> Iterator[Metric]:
    classes = list(_bound_classes(queue.classes))
    waiting = {item.class_id: item.count for item in classes}
    deferred = {item.class_id: item.deferred for item in classes}
    oldest = {item.class_id: max(0.0, (at - item.oldest_at).total_seconds()) for item in classes if item.oldest_at}
    yield _gauges(
        "smtpmesh_queue_deliveries", "Deliveries waiting in the queue, deferred ones included.", "class", waiting
    )
    yield _gauges(
        "smtpmesh_queue_deferred_deliveries",
        "Deliveries waiting for their next attempt after a failure.",
        "class",
        deferred,
    )
    yield _gauges("smtpmesh_queue_oldest_age_seconds", "Age of the oldest waiting delivery.", "class", oldest)
    yield _gauge("smtpmesh_queue_held_deliveries", "Deliveries that are held, by any holder.", queue.held)
    yield _gauge("smtpmesh_queue_corrupt_deliveries", "Damaged deliveries: their data cannot be read.", queue.corrupt)
    finished = {"relayed": queue.relayed, "failed": queue.failed, "expired": queue.expired, "moved": queue.moved}
    text = "Finished deliveries in the history (queue.history_s)."
    yield _gauges("smtpmesh_queue_finished_deliveries", text, "outcome", finished)
    yield _gauge("smtpmesh_queue_stored_bytes", "Size of the mail data in the queue.", queue.bytes_stored)


def _bound_classes(classes: Iterable[ClassBacklog]) -> Iterator[ClassBacklog]:
    """Yield the classes with the most mail, and one class that sums up the rest."""
    ordered = sorted(classes, key=lambda item: (-item.count, item.class_id))
    yield from ordered[:CLASSES_MAX]
    if rest := ordered[CLASSES_MAX:]:
        count = sum(item.count for item in rest)
        deferred = sum(item.deferred for item in rest)
        yield ClassBacklog(
            OTHER, count, deferred, min((item.oldest_at for item in rest if item.oldest_at), default=None)
        )


def _build_hops(sample: MetricsSample) -> Iterator[Metric]:
    states = {state.value: sample.hop_states.get(state, 0) for state in HopState}
    yield _gauges(
        "smtpmesh_next_hops", "Links of this node to smart hosts, domains and other nodes, by state.", "state", states
    )
    rest = f"; next_hop={OTHER!r} is"
    for name, text, field in (
        ("up", f"1 if the next hop is up or on standby, else 0{rest} the share that is up", "up"),
        ("availability_ratio", f"Share of time in which the next hop accepts sessions{rest} the mean", "availability"),
        ("reliability_ratio", f"Share of attempts that the next hop accepts{rest} the mean", "reliability"),
        (
            "capacity_messages_per_second",
            f"Measured capacity; before that, an assumption{rest} the sum",
            "capacity_mps",
        ),
        ("latency_seconds", "Typical time from MAIL to the final reply; absent before the first delivery", "latency_s"),
        ("inflight_transactions", f"Transactions under way{rest} the sum", "inflight"),
        ("window_transactions", f"Limit of simultaneous transactions{rest} the sum", "window"),
        ("quota_used_ratio", "Share that the cluster has used of the fullest quota; absent without one", "quota_used"),
        ("learned_messages_per_second", "Rate that this node has learned; absent without one", "learned_mps"),
        (
            "bandwidth_bytes_per_second",
            "Bandwidth of the line; absent unless mail has lately filled it",
            "bandwidth_bytes_per_s",
        ),
    ):
        family = GaugeMetricFamily(f"smtpmesh_next_hop_{name}", f"{text}.", labels=["next_hop", "name"])
        for hop in sample.hops:
            value = getattr(hop, field)
            if value is not None:
                family.add_metric([hop.next_hop, hop.name], value)
        yield family
    text = "Bytes sent to the next hop, without protocol overhead: `mail`, or second `copies`."
    sent = CounterMetricFamily("smtpmesh_next_hop_sent_bytes", text, labels=SentBytes._fields)
    for labels, size_bytes in sample.sent_bytes.items():
        sent.add_metric(labels, size_bytes)
    yield sent


def _build_gossip(stats: GossipStats) -> Iterator[Metric]:
    for name, text, label, counts in (
        ("frames_sent", "Gossip frames sent.", "kind", stats.frames_sent),
        ("frames_received", "Gossip frames received.", "kind", stats.frames_received),
        ("records", "Records received from other nodes, by what became of them.", "verdict", stats.records),
        ("records_originated", "Versions of its own records that this node published.", "kind", stats.originated),
        ("events", "Events, as smtpmesh monitor shows them.", "kind", stats.events),
    ):
        yield _counters(f"smtpmesh_gossip_{name}", text, label, counts)
    yield _counter(
        "smtpmesh_gossip_sent_bytes", "Size of the gossip frames sent, without TLS and TCP.", stats.bytes_sent
    )
    yield _counter(
        "smtpmesh_gossip_received_bytes",
        "Size of the gossip frames received, without TLS and TCP.",
        stats.bytes_received,
    )
    for name, text, value in (
        ("sessions", "Gossip sessions with other nodes.", stats.sessions),
        ("sessions_wanted", "Gossip sessions that this node should have.", stats.sessions_wanted),
        ("eager_sessions", "Sessions that carry whole records; the others carry announcements.", stats.eager_sessions),
        ("database_records", "Records in the link-state database.", stats.database_records),
        ("stones", "Tombstones: remembered versions of expired records.", stats.tombstones),
        ("outbox_records", "Records waiting to be sent, over all sessions.", stats.outbox_records),
        ("timer_lag_seconds", "Recent delay of the gossip timer.", stats.local_lag_s),
        (
            "patience_ratio",
            "Factor on the timeouts for other nodes; above 1 while this node itself is slow.",
            stats.timeout_factor,
        ),
        ("damped_links", "Links advertised as down because they change too often.", stats.damped),
        ("quarantined_peers", "Nodes that are ignored because they sent invalid messages.", stats.quarantined),
        ("epoch", "Epoch of this node's records; grows with each restart.", stats.epoch),
    ):
        yield _gauge(f"smtpmesh_gossip_{name}", text, value)


def _build_labelled(
    kind: type[GaugeMetricFamily | CounterMetricFamily], name: str, text: str, label: str, values: Mapping[str, float]
) -> Metric:
    """Build a metric family with one label. `values` maps each value of the label to the metric's value."""
    family = kind(name, text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


_gauge = GaugeMetricFamily
_counter = CounterMetricFamily  # prometheus_client appends `_total` to a counter's name
_gauges = partial(_build_labelled, _gauge)
_counters = partial(_build_labelled, _counter)


def _histograms(
    name: str, text: str, labels: Sequence[str], values: Iterable[tuple[Sequence[str], Histogram]]
) -> Metric:
    """Build a Prometheus histogram from pairs of label values and counts."""
    family = HistogramMetricFamily(name, text, labels=labels)
    bounds = [*map(str, DELAY_BOUNDS_S), "+Inf"]
    for key, histogram in values:
        family.add_metric(key, list(zip(bounds, accumulate(histogram.counts), strict=True)), histogram.sum_s)
    return family
