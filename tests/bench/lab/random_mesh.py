"""A cluster and its mail, chosen by a seed so that faults meet every path of a message.

One host is the exit of a single relay, so that mail is transferred. Some recipients are deferred until the end, so that
old mail meets every fault, and a few bounce. A message has up to three recipients in two classes.
"""

from __future__ import annotations

import itertools
import random
from functools import partial

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.search import Experiment

DURATION_S = 20.0
FAULTS_MIN, FAULTS_MAX = 6, 14
MESSAGES = 20
GONE, LATE = HostReply(550, recipient="gone*"), HostReply(450, recipient="late*", status="4.2.1")
MAILBOXES, WEIGHTS = ("user", "late", "gone"), (62, 35, 3)
INLINE_BYTES_MAX = 4000
STORAGES = ((1, "majority"), (2, "majority"), (2, "alone"))
"""`copies` and `copies_takeover`. Two relays have no majority, so they mostly take over alone."""
THEMES, LOST_DISKS, ONE_WAY = 8, 3, 7
"""Two of every eight seeds have a theme, because a free choice of faults seldom takes a relay through two takeovers."""
KINDS = {LOST_DISKS: ("kill", "kill", "empty_disk"), ONE_WAY: ("kill", "kill", "kill", "firewall")}
DURATIONS_S = {ONE_WAY: 2 * DURATION_S}
"""Two takeovers in a row, with a restart between them, need more time than the usual run has."""


def build_mesh(seed: int, *, logs: bool = False) -> Mesh:
    """Return the mesh of a seed, with its mail."""
    rng = random.Random(f"mesh {seed}")
    names = "abcde"[: rng.choice((2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 4, 5))]
    copies, takeover = rng.choices(STORAGES, (2, 1, 5) if len(names) == 2 else (3, 5, 2))[0]
    if seed % THEMES in KINDS:
        names, copies, takeover = names[: 2 if seed % THEMES == ONE_WAY else 3], 2, "alone"
    queue = QueueSettings(
        copies=copies,
        copies_takeover=takeover,
        copies_missing=rng.choice(("accept", "accept", "defer")),
        cut_through=rng.random() < 0.8,
        inline_bytes_max=INLINE_BYTES_MAX,
        in_doubt_hold_s=rng.choice((0.0, 2.0, 30.0)),
        retry_first_s=4.0,
        retry_max_s=8.0,
        connect_timeout_s=1.0,
        attempt_timeout_s=rng.choice((3.0, 30.0)),
        final_timeout_s=3.0,  # so the same as attempt_timeout_s
        free_bytes_min=0,
    )
    delay_s, commit_s = (0.001, rng.choice((0.001, 0.03))), rng.choice((0.002, 0.01, 0.04))
    mesh = Mesh(seed=seed, queue=queue, sample_s=0, logs=logs, gossip_delay_s=delay_s, commit_s=commit_s)
    for host in ("common", "rare"):
        mesh.host(host, replies=[GONE, LATE], reply_delay_s=rng.choice((0.0, 0.0, 0.3)))
        mesh.answer(host, GONE, at=DURATIONS_S.get(seed % THEMES, DURATION_S))
    rare, common = rng.choice(names), rng.sample(names, rng.randint(1, len(names)))
    for name in names:
        mesh.relay(name, exits=["rare"] * (name == rare) + ["common"] * (name in common))
    mesh.route("rare", ["rare.test"], via=["rare"])
    mesh.route("default", via=["common"])
    for here, there in itertools.permutations(names, 2) if rng.random() < 0.5 else ():
        mesh.way(here, there, lost_replies=0.3)
    entries = rng.sample(names, rng.randint(1, len(names)))
    for _ in range(MESSAGES):
        mailboxes = rng.choices(MAILBOXES, WEIGHTS, k=rng.choice((1, 1, 2, 3)))
        to = [f"{box}{number}@{rng.choice(('rare', 'common'))}.test" for number, box in enumerate(mailboxes)]
        size_bytes = 2 * INLINE_BYTES_MAX if rng.random() < 0.05 else 0
        at = rng.uniform(0, DURATION_S) * rng.choice((1, 0.1))
        if seed % THEMES == LOST_DISKS:  # the first faults meet empty queues
            at = rng.uniform(0.5, 0.9) * DURATION_S
        mesh.send(rng.choice(entries), to, size_bytes=size_bytes, at=at)
    if seed % THEMES == LOST_DISKS:  # all the late mail may come while its relays are down
        mesh.send(names[0], ["first@common.test"], at=0)
    return mesh


def plan_experiment(seed: int, *, logs: bool = False) -> Experiment:
    """Return the experiment of a seed."""
    count = random.Random(f"count {seed}").randint(FAULTS_MIN, FAULTS_MAX)
    kinds = KINDS.get(seed % THEMES, ())
    duration_s = DURATIONS_S.get(seed % THEMES, DURATION_S)
    return Experiment(partial(build_mesh, seed, logs=logs), FAULTS_MIN if kinds else count, duration_s, kinds)
