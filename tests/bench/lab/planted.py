"""Bugs in the custody of mail and in the findings, as small patches. Many of them were in some release.

They show whether the random search can find such bugs. A patch changes the code of one function in memory.
"""

from __future__ import annotations
import __future__

import inspect
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import CodeType
from typing import Any, NamedTuple

from router.links.measured_link import Deferrals
from smtp_edge.admin.responses import drain_progress
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.control import judge, queue_transitions, restored_queue, stuck_mail
from smtp_edge.core.dispatch.routing.routing_shell import RoutingShell
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.sql import insert, transfer
from smtp_edge.features.copies import capture, states
from smtp_edge.features.copies.cluster import Cluster
from smtp_edge.features.copies.feed import Feed
from smtp_edge.features.copies.kept_queue import KeptQueue
from smtp_edge.features.events import writer
from smtp_edge.features.senders import held_mail
from smtp_edge.features.senders.gate import Gate
from smtp_edge.features.senders.held_mail import HeldMail
from smtp_edge.setup import retired_workers

_GIVEN_UP = (
    "connection.execute(\"SELECT 1 FROM delivery WHERE queue_id = ? AND (last_reply LIKE 'taken over by %'"
    " OR last_reply LIKE 'exported to %')\", (known.queue_id,)).fetchall()"
)
_LAST_NOTE = (
    "connection.execute('SELECT detail FROM note WHERE queue_id = ? ORDER BY at DESC, rowid DESC LIMIT 1',"
    " (queue_id,)).fetchone()[0]"
)


class Patch(NamedTuple):
    """A replacement in the source of a function."""

    function: Any
    old: str
    new: str


BUGS: dict[str, Sequence[Patch]] = {
    "copying_off": [Patch(Feed.__init__, "settings().copies > 1", "False")],
    "250_before_the_copy": [Patch(Feed.wait_kept, "self._owner.when_kept(", "(lambda then: then(True))(")],
    "copies_on_own_machine": [Patch(Cluster.find_candidates, "node.node_id not in machine", "True")],
    "copies_ignore_tags": [Patch(capture.leave_out, "if not (refused or left_out):", "if True:")],
    "keeper_drops_orphans": [Patch(states.judge_orphans, "return Verdict.TAKE_OVER", "return Verdict.DROP")],
    "owner_keeps_what_was_taken": [Patch(Feed._give_up_taken, "if taken:", "if False:")],
    "keeper_misses_ends": [Patch(Feed.add, "self._owner.add(changes)", "self._owner.add(replace(changes, ended=[]))")],
    "takeover_drops_tls_rule": [Patch(RoutingShell.find_ban, "return self._engine", "return None and self._engine")],
    "leave_ignores_copies": [Patch(drain_progress.read_progress, " or copies)", ")")],
    "leave_ignores_deferred_mail": [Patch(drain_progress.read_progress, "not (waiting or ", "not (")],
    "removed_worker_is_not_started": [Patch(retired_workers.find_stranded, "if item.count", "if False")],
    "restore_ignores_memos": [Patch(restored_queue.begin_run, "if memos or hold:", "if hold:")],
    "restore_ignores_hold_option": [Patch(restored_queue.begin_run, "order.exists()", "False")],
    "release_ends_all_holds": [Patch(queue_transitions.plan_release, "wait.release(own)", "replace(wait, holds=())")],
    "sender_remove_deletes_all": [Patch(HeldMail.change, "if all(it.is_of_sender", "if any(it.is_of_sender")],
    "moved_class_is_forgotten": [Patch(Classifier.regroup, "delivery.wait.chosen_class, ", '"", ')],
    "stop_misses_waiting_mail": [Patch(held_mail.find_name, "find_any(user,", 'find_any("",')],
    "stop_lifts_limit": [Patch(Gate.check, "or not self.rules or", "or not self.rules or ticket.holds or")],
    "refused_mail_is_counted": [Patch(Gate._reserve, "if answer is Answer.TAKEN:", "if False:")],
    "bounce_has_no_event": [Patch(writer.list_events, "(DeliveryState.FAILED, DeliveryState.EXPIRED)", "()")],
    "health_hides_problems": [Patch(judge.judge, "*facts.problems,", "")],
    # A relay says that it already has a message which it has given up to its heir, or exported.
    "already_have_it": [Patch(insert.put, "known.covers(new.entry)", f"known.covers(new.entry) or {_GIVEN_UP}")],
    # A relay says so of a message that it has handed on, perhaps to the very relay that offers it now.
    "two_drains_lose": [Patch(insert.put, "known.covers(new.entry)", f"known.covers(new.entry) or not {_GIVEN_UP}")],
    # Takeovers have no order, so two relays give a message up to each other.
    "both_give_up": [
        Patch(transfer.GiveUp.apply, " and read_custody(document).adoptions < self.adoptions[queue_id]", "")
    ],
    # Whether a message has left the queue is read from the line of its history with the latest time.
    "history_by_clock": [
        Patch(
            transfer.AddMessages._make_room,
            "is_older or _was_given_up(connection, queue_id)",
            f"{_LAST_NOTE}.startswith(('exported to ', 'taken over by '))",
        )
    ],
    # After a takeover of an empty queue, the keeper never takes over again.
    "empty_takeover": [
        Patch(
            KeptQueue.open,
            "self._advance(Event.SESSION_OPENED)",
            "self._advance(Event.SESSION_OPENED) if self.count_taken() else self.state",
        )
    ],
    # A keeper does not notice that the owner's queue is a restored backup.
    "restore_drops_copies": [
        Patch(states.descends_from, "return any(", "return True or any("),
        Patch(KeptQueue.is_ahead_of, "opening.session <= self.latest or ", ""),
    ],
}
JUDGE_BUGS: dict[str, Sequence[Patch]] = {
    "dead_node_unnamed": [Patch(judge._judge_members, "member.state in AWAY", "False")],
    "deferrals_unnamed": [Patch(Deferrals.add, "|= is_sure", "&= is_sure")],
    "held_mail_unnamed": [Patch(stuck_mail._report, "hold.holder in ON_PURPOSE", "False")],
    "stop_is_a_warning": [Patch(judge._stop, "level=CRITICAL", "level=WARNING")],
    "other_relays_overlooked": [Patch(judge._judge_route, "route.is_relayed or ", "")],
    "left_node_is_missed": [Patch(judge._describe_member, "is MemberState.UNREACHABLE", "in AWAY")],
    "problems_stay": [Patch(Problems.clear, "self._problems.pop(", "self._problems.get(")],
}
"""Bugs in the findings, which `bench findings` must notice."""


@contextmanager
def plant(name: str) -> Iterator[None]:
    """Put one bug back for the duration of the block. Raises LookupError if its patch no longer fits the code."""
    with ExitStack() as stack:
        for patch in {**BUGS, **JUDGE_BUGS}[name]:
            stack.callback(setattr, patch.function, "__code__", patch.function.__code__)
            patch.function.__code__ = _compile(patch)
        yield


def _compile(patch: Patch) -> CodeType:
    source = textwrap.dedent(inspect.getsource(patch.function))
    if source.count(patch.old) != 1:
        raise LookupError(f"{patch.function.__qualname__} does not contain {patch.old!r} exactly once")
    module = compile(source.replace(patch.old, patch.new), "<planted>", "exec", __future__.annotations.compiler_flag)
    return next(item for item in module.co_consts if getattr(item, "co_name", "") == patch.function.__name__)
