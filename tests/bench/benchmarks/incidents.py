"""Plays published incidents of providers in the simulator, and counts the mail that they harm.

    python3 deploy/run.py bench incidents [NAME ...] [--nodes 1 3] [--seeds 1 2 3] [--plain]

The nodes have SES and, at a higher cost, SendGrid, with canaries as `init --canary` writes them, and with feedback.
`--plain` leaves out both. SES has each incident, whoever has published it. A message comes every 10 to 60 s, and 20
come at once in each half hour.

A message is harmed if it is lost, bounces or takes over five minutes. It is exposed if it would meet the fault at SES.
An incident is survived if at most a fifth as many are harmed as are exposed. The exit status is 1 if a message is
doubled, or if an incident is not survived that should be.

An incident after the 250 is played for at most three hours, and `--pace` times as fast, with the times of the canaries
and of blocklists shortened alike. One that the client sees is played for seven minutes, at its real pace.
docs/performance.md has the sources, and says what is assumed.
"""

import argparse
import random
import statistics
import sys
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from smtp_edge.config.files.toml_text import build_toml
from smtp_edge.config.sections.canary import CanarySettings
from smtp_edge.features.feedback import blocklists, feedback
from smtp_edge.setup.new_node.canary_section import build_canary_keys
from smtp_edge.setup.new_node.new_configuration import ChosenProvider, SmartHostLogin, build_provider_exits
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.testing.errors import LeftOutWarning

MINUTE = 60
HOUR = 3600
LATE_S = 5 * MINUTE
WARM_S = 20
"""The simulated time before an incident, in which the first canaries arrive."""
SETTLE_S = 45
"""The simulated time after an incident, in which its last mail leaves."""
SENDER = "app@example.org"
HOSTED = "*.hosted.example"
"""The recipients whose mail service uses the blocklist."""
LISTED = "550 5.7.1 Service unavailable, Client host [192.0.2.41] blocked using Spamhaus"


@dataclass(frozen=True)
class Visible:
    """An incident that SMTP shows. `begin` gets the mesh, the share and the dice."""

    begin: Callable[[Mesh, float, random.Random], object]
    share: float = 1.0
    lasts_s: float = 7 * MINUTE

    def plan(self, mesh, dice, pace):
        self.begin(mesh, self.share, dice)

    def exposes(self, passed_s, recipient):
        return True


@dataclass(frozen=True)
class Delay:
    """Mail arrives late. `delay_s` gets the time since the beginning."""

    delay_s: Callable[[float], float]
    lasts_s: float = 3 * HOUR
    share: float = 1.0

    def plan(self, mesh, dice, pace):
        for passed_s in range(0, int(self.lasts_s), 30):
            mesh.deliver_late("ses", self.delay_s(passed_s) / pace, at=WARM_S + passed_s / pace)

    def exposes(self, passed_s, recipient):
        return self.delay_s(passed_s) > LATE_S


@dataclass(frozen=True)
class Loss:
    """Mail disappears."""

    share: float
    lasts_s: float = 3 * HOUR

    def plan(self, mesh, dice, pace):
        mesh.swallow("ses", share=self.share, at=WARM_S)

    def exposes(self, passed_s, recipient):
        return True


@dataclass(frozen=True)
class Listing:
    """Mail for `HOSTED` bounces, and is reported after ten seconds."""

    share: float
    lasts_s: float = 3 * HOUR

    def plan(self, mesh, dice, pace):
        mesh.bounce_later("ses", LISTED, recipient=HOSTED, share=self.share, delay_s=10 / pace, at=WARM_S)

    def exposes(self, passed_s, recipient):
        return fnmatch(recipient, HOSTED)


def refuse(stage, reply):
    def begin(mesh, share, dice):
        class Sometimes(HostReply):
            def concerns(self, sender, recipient):
                return dice.random() < share

        mesh.answer("ses", Sometimes(reply, stage), at=WARM_S)

    return begin


def hang(stage, **keys):
    return lambda mesh, share, dice: mesh.hang("ses", stage, share=share, since=WARM_S, **keys)


INCIDENTS = {
    "certificate": Visible(refuse("greeting", "454 4.7.0 TLS not available")),  # the simulator has no certificates
    "network": Visible(lambda mesh, share, dice: mesh.silence("ses", at=WARM_S)),
    "handshakes": Visible(hang("starttls"), 0.15),
    "slow-login": Visible(hang("auth", delay_s=40), 0.7),
    "some-535": Visible(refuse("auth", "535 Authentication Credentials Invalid"), 0.2),
    "some-421": Visible(refuse("dot", "421 Service not available"), 0.1),
    "many-451": Visible(refuse("rcpt", "451 4.3.2 Temporary server error"), 0.7),
    "paused": Visible(refuse("dot", "554 Message rejected: Sending paused for this account")),
    "stuck": Delay(lambda passed_s: 2.5 * HOUR - passed_s, 2.5 * HOUR),
    "late": Delay(lambda passed_s: 20 * MINUTE),
    "held": Delay(lambda passed_s: 2 * HOUR - passed_s, 2 * HOUR),
    "backlog": Delay(lambda passed_s: passed_s / 4),
    "lost": Loss(1.0, 7 * MINUTE),
    "shard": Loss(0.2),
    "listed": Listing(1.0),
    "partly-listed": Listing(0.3),
}
NOT_SURVIVED = ("lost", "shard")
"""The first is over before canaries can show it, and the second lets most of them pass."""


class Result(NamedTuple):
    exposed: float
    harmed: int
    doubled: int


def build_file(pace, *, is_plain):
    """Return the text of cluster.toml."""
    providers = [ChosenProvider("ses", "eu-west-1"), ChosenProvider("sendgrid", "")]
    logins = [SmartHostLogin("user", "ses.password"), SmartHostLogin("", "sendgrid.password")]
    sections = {"listener": [{"listen": ":2525", "allow_networks": ["127.0.0.0/8"]}], "dsn": {"author": SENDER}}
    text = build_provider_exits(providers, logins) + build_toml(sections)
    if is_plain:
        return text
    keys = build_canary_keys("canary@check.example.org", SENDER)
    for key in ("interval_s", "idle_interval_s", "timeout_s"):
        keys[key] = keys.get(key, getattr(CanarySettings(), key)) / pace
    return f"{text}{build_toml({'canary': keys})}\n[feedback]\n"


def draw_domain(dice):
    """Draw a domain: 35 % are one large one, 15 % four of a mail service, 25 % its customers and 25 % others."""
    (firm,) = dice.choices(range(100), [1 / (rank + 5) for rank in range(100)])
    free = dice.choice("aaabbbcd")
    domains = ["big.example", f"free{free}.hosted.example", f"firm{firm}.hosted.example", f"firm{firm}.own.example"]
    return dice.choices(domains, [35, 15, 25, 25])[0]


def draw_mail(dice, since_s, until_s):
    """Return the time and the recipient of each message."""
    times = [since_s]
    while times[-1] < until_s:
        times.append(times[-1] + dice.uniform(10, 60))
    for start_s in range(0, int(until_s), 30 * MINUTE):
        first_s = dice.uniform(start_s, min(start_s + 30 * MINUTE, until_s) - 5)
        times += [first_s + number / 5 for number in range(20)]
    return [(at_s, f"user{number}@{draw_domain(dice)}") for number, at_s in enumerate(sorted(times)) if at_s < until_s]


def simulate(incident, nodes, seed, pace, *, is_plain=False):
    """Play an incident. Return the mail with its times since the beginning, and the ledger."""
    dice = random.Random(seed)
    mail = draw_mail(dice, (2 - WARM_S) * pace, incident.lasts_s)
    times = {name: getattr(blocklists, name) // pace for name in ("PERIOD_S", "KEPT_S", "LISTED_S", "WATCHED_S")}
    with (
        mock.patch.multiple(blocklists, **times),
        mock.patch.object(feedback, "REVIEW_S", max(1.0, feedback.REVIEW_S / pace)),
        tempfile.TemporaryDirectory() as folder,
        Mesh(seed=seed, sample_s=0) as mesh,
    ):
        file = Path(folder, "cluster.toml")
        file.write_text(build_file(pace, is_plain=is_plain))
        for host in ("ses", "sendgrid"):
            mesh.host(host, reply_delay_s=0.2)
        names = mesh.cluster(file, nodes)
        for number, (at_s, recipient) in enumerate(mail):
            mesh.send(names[number % nodes], recipient, at=WARM_S + at_s / pace, sender=SENDER)
        incident.plan(mesh, dice, pace)
        mesh.run(WARM_S + incident.lasts_s / pace + SETTLE_S)
    return mail, mesh.ledger


def play(incident, nodes, seed, pace, *, is_plain):
    pace = 1 if isinstance(incident, Visible) else pace
    mail, ledger = simulate(incident, nodes, seed, pace, is_plain=is_plain)
    in_time = sum((at - ledger.accepted[name]) * pace <= LATE_S for name, at in ledger.arrived.items())
    return Result(
        exposed=incident.share * sum(at_s >= 0 and incident.exposes(at_s, to) for at_s, to in mail),
        harmed=len(mail) - in_time + len(ledger.bounced_later),
        doubled=sum(count - 1 for count in ledger.deliveries.values()),
    )


def report(name, nodes, results):
    """Print a row with medians. Return True if the incident is survived in the sum of the seeds."""
    exposed, harmed, doubled = zip(*results, strict=True)
    avoided = max(0.0, 1 - sum(harmed) / sum(exposed))
    spread = f"{statistics.median(harmed):.0f} ({min(harmed)}-{max(harmed)})"
    print(f"{name:14}{nodes:6}{statistics.median(exposed):9.0f}{spread:>15}{avoided:9.0%}{sum(doubled):9}", flush=True)
    return avoided >= 0.8


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(INCIDENTS), help=", ".join(INCIDENTS))
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--pace", type=int, choices=[1, 5, 10, 20], default=20)
    parser.add_argument("--plain", action="store_true", help="without canaries and feedback")
    options = parser.parse_args()
    warnings.simplefilter("ignore", LeftOutWarning)  # about passwords and certificates
    if unknown := set(options.names) - INCIDENTS.keys():
        parser.error(f"no such incident: {', '.join(sorted(unknown))}")
    print("incident       nodes  exposed         harmed  avoided  doubled")
    failed = set()
    doubled = 0
    for name in options.names:
        for nodes in options.nodes:
            results = [play(INCIDENTS[name], nodes, it, options.pace, is_plain=options.plain) for it in options.seeds]
            doubled += sum(result.doubled for result in results)
            if not report(name, nodes, results):
                failed.add(name)
    print(f"{len(options.names) - len(failed)} of {len(options.names)} incidents are survived")
    hidden = [name for name, incident in INCIDENTS.items() if not isinstance(incident, Visible)]
    return 1 if doubled or failed.difference(hidden if options.plain else NOT_SURVIVED) else 0


if __name__ == "__main__":
    sys.exit(main())
