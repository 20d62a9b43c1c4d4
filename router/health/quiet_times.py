"""Plans the times in which a smart host that is down gets no probes, because they may be what keeps it down.

A firewall such as `ufw limit` rejects an address that has made six connections in 30 seconds, and counts the rejected
ones too. So it never opens for a node that dials every second. Such a firewall looks like a host that is down, whose
return the quick probes find within a second. They therefore go on, apart from a few *quiet times*:

    a quiet time begins                                          because
    after `FIRST_AFTER_S` of failures, and then at growing gaps  most restarts are over by then
    when another node begins one                                 the two may share an address
    when connections fail again just after one                   the first connections have closed the firewall again
"""

import math
from dataclasses import dataclass

QUIET_S = 40.0
"""The length of a quiet time. It outlasts the 30 seconds of ufw, also for nodes that begin a little later."""
FIRST_AFTER_S = 120.0
"""With a lower value, more hosts return during a quiet time, and are found late."""
GAP_MAX_S = 600.0
"""A gap is as long as the outage was before the last quiet time, up to this time.

With a higher value, a firewall stays closed for longer.
"""
JOIN_AFTER_S = 50.0
"""A node follows another only after failing for this long, because that one may have an older fault of its own.

An idle node notices an outage up to a minute later, and must still follow at `FIRST_AFTER_S`.
"""
RELAPSE_S = 10.0
"""A failure this soon after a quiet time and a success begins another one."""


@dataclass(slots=True)
class QuietTimes:
    """The quiet times of one link. `failing_since` is the time from which all its connections have failed."""

    until: float = -math.inf
    """When the current or the last quiet time ends."""

    def note_failure(self, failing_since: float, now: float) -> None:
        """Begin a quiet time if one is due."""
        if failing_since < self.until:
            gap_s = max(FIRST_AFTER_S, self.until - QUIET_S - failing_since)
            due_at = self.until + min(GAP_MAX_S, gap_s)
        elif failing_since < self.until + RELAPSE_S:
            due_at = now
        else:
            due_at = failing_since + FIRST_AFTER_S
        if now >= due_at:
            self.until = now + QUIET_S

    def join(self, failing_since: float, now: float) -> None:
        """Begin a quiet time because another node has just begun one."""
        if now >= max(self.until, failing_since + JOIN_AFTER_S):
            self.until = now + QUIET_S
