"""Lists the rules of the router, each with the patch that removes it and with its scenario."""

from collections.abc import Callable
from typing import NamedTuple

from router.choice import silence
from router.choice.exits import ExitChooser
from router.choice.load import inflight_limit
from router.choice.load.competition import Competition
from router.choice.load.credit import Credits
from router.choice.load.overflow import OverflowDetector, TrackedBacklog
from router.choice.next_hop import NextHopChooser
from router.choice.peers import PeerChooser
from router.health.breaker import Breaker
from router.health.hangs import HangDetector
from router.health.stall import StallWatch
from router.links import exit_reports
from router.links.congestion_window import CongestionWindow
from router.links.estimators import Delay
from router.links.measured_link import MeasuredLink
from router.links.probes import Probes
from router.links.warm_start import WarmStart
from smtp_edge.simulation import Mesh
from tests.bench.lab import rule_scenarios as scenarios
from tests.bench.lab.patches import Patch


class Removal(NamedTuple):
    """How to remove a rule, and where that shows."""

    scenario: Callable[[Mesh], scenarios.Span]
    figure: str
    """The name of the figure of `bench rules` that gets worse."""
    patch: Patch


REMOVALS = {
    # The balance among exits
    "balance": Removal(
        scenarios.unequal_hosts, "mean delay", Patch(Delay.compute_weight, "return float(", "return 1.0 or float(")
    ),
    "scores": Removal(
        scenarios.lossy_host, "mean delay", Patch(MeasuredLink.compute_trust, "return 1 /", "return 1 or")
    ),
    "fading delay": Removal(
        scenarios.host_recovers, "mean delay", Patch(Delay.compute_weight, "decay(unused_s,", "decay(0,")
    ),
    "kept delay": Removal(scenarios.sparse_mail, "mean delay", Patch(Delay.compute_weight, "DELAY_KEPT_S *", "0 *")),
    # The mail in flight at an exit
    "horizon": Removal(
        scenarios.uneven_own_hosts,
        "longest delay",
        Patch(inflight_limit.count_allowed, "if not _is_limited(link, view)", "if True"),
    ),
    "horizon by baseline": Removal(
        scenarios.hosts_move_away,
        "longest delay",
        Patch(inflight_limit.compute_horizon_s, "HORIZON_MIN_S, usual_s,", "HORIZON_MIN_S,"),
    ),
    "least latency rises": Removal(
        scenarios.hosts_move_away,
        "longest delay",
        Patch(MeasuredLink._measure_accepted, "if self.is_alone", "if False"),
    ),
    "horizon by time left": Removal(
        scenarios.uneven_own_hosts,
        "longest delay",
        Patch(inflight_limit.estimate_time_left_s, "if not total.exit_mps", "if True"),
    ),
    "time left of slow hosts": Removal(
        scenarios.all_hosts_are_slow,
        "mean delay",
        Patch(inflight_limit.count_allowed, "HORIZON_LATENCIES * quickest_s", "0"),
    ),
    "horizon of a slow tier": Removal(
        scenarios.slow_cheap_tier,
        "cost",
        Patch(inflight_limit.compute_tier_horizon_s, "if latency_s > HORIZON_MIN_S", "if False"),
    ),
    "end of a burst": Removal(
        scenarios.slow_host_of_workers,
        "longest delay",
        Patch(inflight_limit.would_finish_last, "return link.is_silent or", "return False and"),
    ),
    "horizon of a share": Removal(
        scenarios.slow_host_with_share,
        "mean delay",
        Patch(ExitChooser.takes_share, "return inflight_limit", "return True or inflight_limit"),
    ),
    "speed of a silent host": Removal(
        scenarios.stale_credit, "mean delay", Patch(MeasuredLink.speed_mps, "if self.inflight and", "if False and")
    ),
    # Paths
    "reliability": Removal(
        scenarios.lossy_own_link,
        "mean delay",
        Patch(PeerChooser.choose, " and own_exit.weight(context.now) <= PATH_LENGTH_MIN", ""),
    ),
    "deferred mail stays": Removal(
        scenarios.deferring_host, "transfers", Patch(PeerChooser.choose, "and own_exit.is_deferring", "and False")
    ),
    "availability": Removal(
        scenarios.unsteady_peer, "mean delay", Patch(MeasuredLink.weight, "estimate_chance", "estimate_reliability")
    ),
    "distance": Removal(
        scenarios.distant_peer,
        "mean delay",
        Patch(MeasuredLink.distance, "if round_trip_s == math.inf or", "if True or"),
    ),
    "full links": Removal(
        scenarios.narrow_link, "longest delay", Patch(MeasuredLink.is_full, "return now <", "return False and now <")
    ),
    "wait at the peer": Removal(
        scenarios.unequal_peers,
        "mean delay",
        Patch(PeerChooser._choose_shortest, "path_length + wait_steps", "path_length + 0 * wait_steps"),
    ),
    "staying": Removal(
        scenarios.busy_own_host,
        "mean delay",
        Patch(PeerChooser._compute_length_to_beat, "if waiting < mps * STAY_MAX_S", "if False"),
    ),
    "staying for MX hosts": Removal(
        scenarios.direct_spurts,
        "transfers",
        Patch(PeerChooser._compute_length_to_beat, "waiting > DIRECT_WAITING_MAX", "True"),
    ),
    "fed exits": Removal(
        scenarios.overlapping_hosts,
        "transfers",
        Patch(ExitChooser.list_candidates, "if not query.trace or", "if True or"),
    ),
    "dead ends": Removal(
        scenarios.dead_end,
        "longest delay",
        Patch(
            PeerChooser._list_rules, "if not has_exit:\n        yield Rule.STEP", "if False:\n        yield Rule.STEP"
        ),
    ),
    "overdue mail": Removal(
        scenarios.host_behind_peer_slows,
        "longest delay",
        Patch(PeerChooser._list_rules, "if query.overdue and", "if False and"),
    ),
    "second opinion": Removal(
        scenarios.blocklisted_relay,
        "longest delay",
        Patch(NextHopChooser._ask_second_opinion, "if context.may_wait or", "if True or"),
    ),
    "hand-over": Removal(
        scenarios.drain_with_cheap_host,
        "longest delay",
        Patch(NextHopChooser._hand_over, "if not context.must_hand_over", "if True"),
    ),
    # Credit
    "credit": Removal(
        scenarios.host_behind_peer_slows,
        "longest delay",
        Patch(PeerChooser.count_allowed, "if view.draining", "if True"),
    ),
    "pause by the exits": Removal(
        scenarios.spurts_through_peer,
        "mean delay",
        Patch(Credits._estimate_busy_s, "if exit_mps else", "if False else"),
    ),
    "no swapping": Removal(
        scenarios.two_backlogs, "transfers", Patch(Credits.count_left, "if not query.urgent and", "if False and")
    ),
    # Tiers and competing classes
    "overflow by pace": Removal(
        scenarios.three_tiers,
        "longest delay",
        Patch(TrackedBacklog.estimate_wait_s, "if age_s < max(", "if True or age_s < max("),
    ),
    "tiers by lateness": Removal(
        scenarios.three_tiers,
        "longest delay",
        Patch(TrackedBacklog.count_further_tiers, "max(by_lateness, by_age)", "max(0, by_age)"),
    ),
    "tiers by age": Removal(
        scenarios.five_tiers,
        "longest delay",
        Patch(TrackedBacklog.count_further_tiers, "max(by_lateness, by_age)", "by_lateness"),
    ),
    "overflow hint": Removal(
        scenarios.tiers_behind_peer,
        "longest delay",
        Patch(OverflowDetector.get_hinted_cost_max, "if hinted is not None", "if False"),
    ),
    "listening": Removal(
        scenarios.restart_with_backlog,
        "cost",
        Patch(NextHopChooser._use_tiers, "context.now < self._gossip_grace_until and", "False and"),
    ),
    "giving way": Removal(
        scenarios.competing_routes,
        "longest delay",
        Patch(Competition.list_ceded, "if not claims or", "if True or"),
    ),
    "giving way to other relays": Removal(
        scenarios.competing_relays,
        "longest delay",
        Patch(Competition._list_claimed, "claim.waits_elsewhere or", "False or"),
    ),
    "last slot": Removal(
        scenarios.steady_narrow_route, "mean delay", Patch(Competition._list_claimed, "* STALE_S > 1", "< 0")
    ),
    "loss and gain": Removal(
        scenarios.small_wide_route,
        "mean delay",
        Patch(Competition._list_claimed, "if not claim.is_worthwhile and", "if False and"),
    ),
    # The window
    "window by latency": Removal(
        scenarios.urgent_behind_burst,
        "mean delay",
        Patch(CongestionWindow._end_round, "if fitting < size:", "if False:"),
    ),
    "window despite noise": Removal(
        scenarios.varying_replies, "longest delay", Patch(CongestionWindow._end_round, "STANDARD_ERRORS *", "0 *")
    ),
    "quick start": Removal(
        scenarios.slow_replies, "longest delay", Patch(CongestionWindow.observe, "if self.starting and", "if False and")
    ),
    "bounded start": Removal(
        scenarios.urgent_behind_burst,
        "longest delay",
        Patch(CongestionWindow._grow_quickly, "elif self.size < AHEAD_MAX * self._worked_on", "else"),
    ),
    "baseline check": Removal(
        scenarios.host_moves_away,
        "mean delay",
        Patch(CongestionWindow._plan_check, "if is_limiting and", "if False and"),
    ),
    "window after a failure": Removal(
        scenarios.overloaded_host,
        "longest delay",
        Patch(MeasuredLink._update_estimates, "self.window.shrink()", "pass"),
    ),
    "warm start": Removal(
        scenarios.second_batch,
        "longest delay",
        Patch(WarmStart._may_resume, "return (is_idle", "return False and (is_idle"),
    ),
    # Failures
    "usual loss": Removal(
        scenarios.lossy_only_host,
        "mean delay",
        Patch(Breaker._is_unlikely, "self.usual_failure_rate**failures <= chance", "True"),
    ),
    "repeated failure": Removal(
        scenarios.poison_at_mx,
        "mean delay",
        Patch(Breaker._is_repeat, "return is_same_message", "return False and is_same_message"),
    ),
    "working host": Removal(
        scenarios.poison_message, "mean delay", Patch(Breaker._record_refusal, "and may_still_work", "and False")
    ),
    "flapping": Removal(
        scenarios.only_host_flaps, "duplicates", Patch(Breaker.slots, "1 if is_flapping", "1 if False")
    ),
    "probe first": Removal(
        scenarios.silent_cheap_host,
        "mean delay",
        Patch(MeasuredLink.awaits_probe, "return self.b", "return False and self.b"),
    ),
    "spaced probes": Removal(
        scenarios.many_dead_hosts, "probes", Patch(Breaker._take_out, "min(self.pause_min_s,", "min(0,")
    ),
    "checks of peers": Removal(
        scenarios.blocked_idle_peer, "mean delay", Patch(Probes._begin_check, "if now < self._next_check_at", "if True")
    ),
    "reported down": Removal(
        scenarios.shared_host_falls_silent,
        "mean delay",
        Patch(exit_reports.follow_reports, "if _is_mostly_down(after) and", "if False and"),
    ),
    "reported down by several": Removal(
        scenarios.few_see_host_fall_silent,
        "mean delay",
        Patch(exit_reports.follow_reports, "if _count_down(before) <", "if False and _count_down(before) <"),
    ),
    "reported up": Removal(
        scenarios.shared_host_accepts_again,
        "mean delay",
        Patch(exit_reports.follow_reports, "if any(", "if False and any("),
    ),
    "stall": Removal(
        scenarios.silent_cheap_host, "mean delay", Patch(MeasuredLink.stall_at, "if not self.inflight or", "if True or")
    ),
    "stalled holds mail": Removal(
        scenarios.host_hangs_after_dot,
        "mean delay",
        Patch(StallWatch.note_stall, "now + HOLD_S", "now"),
    ),
    # Hangs
    "ejection": Removal(
        scenarios.host_hangs_after_dot,
        "mean delay",
        Patch(HangDetector._eject, "self.state = HangState.UNRESPONSIVE", "return"),
    ),
    "leaving": Removal(
        scenarios.host_hangs_at_rcpt,
        "longest delay",
        Patch(silence._is_better_elsewhere, "if context.mode not in MODES_WITH_ALTERNATIVES or", "if True or"),
    ),
    "single tests": Removal(
        scenarios.hang_for_many_domains,
        "mean delay",
        Patch(HangDetector.is_unresponsive, "if self.state is HangState.SLOW:", "return False\n    if False:"),
    ),
    "last connection": Removal(
        scenarios.domain_hangs_at_small_host,
        "mean delay",
        Patch(MeasuredLink._spares_other_mail, "return is_crowded and", "return False and"),
    ),
    "freed connection": Removal(
        scenarios.dead_sessions_fill_host,
        "mean delay",
        Patch(silence._must_preempt, "if not (is_requested", "if True or (is_requested"),
    ),
    "reported hangs": Removal(
        scenarios.shared_host_hangs,
        "mean delay",
        Patch(HangDetector.adopt, "if not self.is_ejected and", "if False and"),
    ),
    "queue inside": Removal(
        scenarios.burst_queues_in_host, "cost", Patch(silence.is_queued_remotely, "if link.hangs.is_ejected", "if True")
    ),
    "new latency": Removal(
        scenarios.all_hosts_slow_down,
        "mean delay",
        Patch(MeasuredLink._follow_sudden_change, "if has_become_slow or", "if False and"),
    ),
}
