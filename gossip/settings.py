"""The timeouts, intervals and size limits of the gossip protocol.

Times are in seconds unless the name gives another unit.
"""

from dataclasses import dataclass

ABSTRACT_SCHEME = "unix-abstract:"
"""How the address of a tunnel's entrance begins. It is gRPC's scheme for a socket in Linux's abstract namespace."""
DELAY_MAX_S = 30.0
"""The most time that a call gets for its path, on top of its own time limit. That suffices for four links of 750 ms."""


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """The settings of gossip. The first six come from the node, and the others are fixed."""

    listen: str = "127.0.0.1:0"
    advertise: str = ""
    join: tuple[str, ...] = ()
    no_direct_link: tuple[str, ...] = ()
    """The nodes that are not asked for memos at the start. Afterwards, `NodeInfo.no_direct_link` applies."""
    authority_port: int = 0
    """The port of the certificate authority on a member's machine, to which tunnels may lead."""
    forward_calls: bool = False
    """Whether the node forwards calls at its start. Afterwards, `NodeInfo.forwards_calls` applies."""

    hello_s: float = 1.0
    silence_min_s: float = 3.0
    silence_max_s: float = 10.0
    phi: float = 8.0
    """The threshold of the phi-accrual failure detector (Hayashibara et al. 2004).

    A higher value lets a peer be silent for longer before it is suspected, within the configured minimum and maximum
    silence.
    """
    check_s: float = 1.0
    """Other neighbours of a silent peer have this long to answer whether they still receive its frames."""
    pause_s: float = 2.0
    """A node whose timer is this late assumes that it was suspended, and does not blame its peers for their silence."""
    pause_grace_s: float = 3.0
    linger_s: float = 1.5
    """After a reset, a link stays advertised for this long while its peer is redialled, unless the dial is refused."""

    hold_first_s: float = 1.0
    """The least pause between two versions of a record (the hold time). It doubles while changes go on."""
    hold_max_s: float = 30.0
    hold_sessions_max_s: float = 4.0
    """The longest hold time for SESSIONS records. `hold_max_s` applies to the other kinds."""
    hold_quiet_s: float = 60.0
    """After this long without a new version, the hold time starts again at `hold_first_s`."""
    hold_bypass_s: float = 5.0
    """Urgent advertisements may skip the minimum pause between advertisements about once in this interval.

    The limit is strict for worse measurements, and an average for failed links.
    """
    trifle_s: float = 10.0
    """Small changes in a link's measurements are advertised only after this delay."""
    load_s: float = 0.25
    load_per_s: float = 40.0
    """How many reports of load the whole cluster may issue in a second.

    With more members, each one reports less often.
    """
    refresh_s: float = 900.0
    refresh_per_s: float = 0.33
    """How many nodes a second, in the whole cluster, should issue their records again to keep them from expiring.

    In a larger cluster, each node does so less often.
    """
    refresh_jitter: float = 0.25
    refresh_max_s: float = 28_800.0
    lifetime_factor: int = 3

    batch_s: float = 0.02
    """The least pause between two batches of records to one peer."""
    batch_busy_s: float = 0.2
    """The pause after a large batch, unless an urgent record is queued."""
    tree_above: int = 200
    """With more members than this, records travel along a tree of sessions, and other sessions only announce them."""
    graft_s: float = 0.3
    """A record that a peer has announced is requested if it has not arrived after this time."""
    verify_per_s: float = 1000.0
    """Most signature checks a second that one peer can cause in the long run."""
    verify_burst: float = 5000.0
    quarantine_first_s: float = 60.0
    quarantine_max_s: float = 3600.0

    track_reach: bool = True
    """Whether to compute which members are reachable. Simulations of thousands of nodes turn this off."""

    unwanted_s: float = 10.0
    """A gossip session is closed this long after both ends have ceased to regard each other as neighbours."""
    redial_first_s: float = 0.25
    redial_max_s: float = 5.0
    """The time from one dial to the next settles at this, for `redial_late_after_s` after a neighbour was lost."""
    redial_late_after_s: float = 600.0
    redial_late_s: float = 60.0
    silent_node_s: float = 30.0
    """A random unreachable member is dialled this often, so that the two sides of a network partition meet again."""
    dial_anyway_s: float = 2.0
    """Of two neighbours, the one with the smaller id opens the session.

    The other one waits this long before it dials too.
    """
    dial_timeout_s: float = 5.0
