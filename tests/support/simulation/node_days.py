"""Draws a day on which one of three nodes has a fault, often with a second one, and judges its notices.

They are judged by what was played: nothing asks the nodes what they think. The site is that of `on_call`.
"""

import random
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from smtp_edge.simulation.machine.disk import DiskFault
from tests.support.simulation.on_call import HOUR, MINUTE, PAUSED, SLOW_TIMERS_S, Letter, Site, open_site
from tests.support.simulation.on_call_days import BEGIN, DUE_S, NOTICES_MAX, RESOLVED_S, TOO_FAST, show_time

NODES = ("mx1", "mx2", "mx3")
LAG_S = 6 * MINUTE
"""A warning may still be sent this long after its fault, because the nodes have to notice the end and take turns."""
FILLING_BYTES = 150 * 2**20
FILLS_S = 8 * MINUTE
"""A filling disk is full after this time."""
TIMERS_S = SLOW_TIMERS_S | {"base.monitoring.overload_monitor.SAMPLE_S": 30}


@dataclass(frozen=True)
class Fault:
    """Something that happens to a node or the providers. `play` begins it, and returns the function that ends it."""

    play: Callable[[Site, str], Callable[[], object]]
    words: str = ""
    """Matches the first line of each paragraph about it, with `{}` for the node. Empty if nobody should hear of it."""
    lasts_s: tuple[float, float] = (25 * MINUTE, 50 * MINUTE)
    is_absence: bool = False
    closes_mailbox: bool = False
    """True if no notice by mail can be sent while it lasts."""


def take_away(how):
    def play(site, node):
        getattr(site.mesh, how)(node)
        return lambda: site.mesh.restart(node)

    return play


def drain_and_stop(site, node):
    site.mesh.drain(node)
    site.mesh.stop(node, at=site.mesh.now + MINUTE)
    return lambda: (site.mesh.restart(node), site.mesh.undrain(node))


def unplug(site, node):
    site.unplug(node)
    return lambda: site.plug_in(node)


def fill_disk(site, node):
    disk = site.mesh.relays[node].disk
    site.free_bytes[node] = FILLING_BYTES
    site.mesh._schedule(site.mesh.now + FILLS_S, lambda: setattr(disk, "fault", DiskFault.FULL))
    return lambda: (site.free_bytes.pop(node), setattr(disk, "fault", None))


def age_certificate(site, node):
    site.expiring.add(node)
    return lambda: site.expiring.remove(node)


def block_link(site, node):
    site.mesh.block(node, "ses")
    return lambda: site.mesh.unblock(node, "ses")


def refuse(reply, *hosts):
    def play(site, _node):
        for host in hosts:
            site.refuse(host, reply)
        return lambda: [site.refuse(host) for host in hosts]

    return play


ABSENT = "(unreachable|stopped): {}"
NODE_FAULTS = {
    "stopped": Fault(take_away("stop"), ABSENT, is_absence=True),
    "crashed": Fault(take_away("kill"), ABSENT, is_absence=True),
    "unplugged": Fault(unplug, f"{ABSENT}|reaches no other node", (4 * MINUTE, 40 * MINUTE), is_absence=True),
    "full-disk": Fault(fill_disk, "headroom|takes no mail|No space left|disk is full"),
    "expiring": Fault(age_certificate, "certificate"),
    "blocked-link": Fault(block_link, "the link to ses fails"),
    "reboot": Fault(take_away("stop"), lasts_s=(MINUTE, 7 * MINUTE), is_absence=True),
    "maintenance": Fault(drain_and_stop, lasts_s=(20 * MINUTE, 70 * MINUTE), is_absence=True),
}
FAULTS = NODE_FAULTS | {
    "paused": Fault(refuse(PAUSED, "ses"), r"\bses (refuses|has refused)"),
    "rate": Fault(refuse(TOO_FAST, "ses"), r"\bses (has refused all mail|refuses canaries)"),
    "no-way-out": Fault(
        refuse(PAUSED, "ses", "sendgrid"), r"\b(ses|sendgrid) (refuses|has refused)", closes_mailbox=True
    ),
}
"""The faults from which the second one of a day is drawn."""


class Episode(NamedTuple):
    """One fault of a day."""

    name: str
    node: str
    begin: float
    end: float

    @property
    def fault(self) -> Fault:
        return FAULTS[self.name]

    def is_told_by(self, line: str) -> bool:
        return bool(self.fault.words and re.search(self.fault.words.replace("{}", self.node), line))

    def __str__(self) -> str:
        where = f" at {self.node}" if self.name in NODE_FAULTS else ""
        return f"{self.name}{where} {show_time(self.begin)}-{show_time(self.end)}"


@dataclass
class NodeDay:
    """What a seed has drawn, and what has happened."""

    episodes: list[Episode]
    has_mail: bool
    letters: list[Letter] = field(default_factory=list)
    posts: list[Letter] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)

    @property
    def excuse(self) -> str:
        """Why nobody need hear of the day, or an empty string."""
        is_due = any(item.fault.words and item.end - item.begin >= DUE_S for item in self.episodes)
        return "" if is_due else "a planned stop, or a short fault"

    def describe(self) -> str:
        lines = [", ".join([*map(str, self.episodes), "with mail" if self.has_mail else "no mail"])]
        notices = sorted((*self.letters, *self.posts))
        lines += (f"    {show_time(item.sent_at)} by {item.host}: {item.title}" for item in notices)
        return "\n".join([*lines, *(f"  wrong: {mistake}" for mistake in self.mistakes)])


def draw_node_day(seed: int, name: str) -> NodeDay:
    """Draw a day with this fault. Two of three days get a second one, which begins while the first lasts."""
    dice = random.Random(seed)
    node, other = dice.sample(NODES, 2)
    first = Episode(name, node, BEGIN, BEGIN + dice.uniform(*FAULTS[name].lasts_s))
    if dice.random() < 1 / 3:
        return NodeDay([first], has_mail=dice.random() < 0.5)
    # The end of an unplugging would end the block of a link too, and a node cannot save a drain on a full disk.
    apart = {"unplugged": "blocked-link", "blocked-link": "unplugged", "full-disk": "maintenance"}.get(name)
    second_name = dice.choice([item for item in FAULTS if item not in (name, apart)])
    second = FAULTS[second_name]
    is_at_same_node = second.is_absence and not first.fault.is_absence and dice.random() < 0.7
    begin = BEGIN + (first.end - BEGIN) * dice.uniform(0.4, 0.9)
    episode = Episode(second_name, node if is_at_same_node else other, begin, begin + dice.uniform(*second.lasts_s))
    return NodeDay([first, episode], has_mail=second_name not in NODE_FAULTS or dice.random() < 0.7)


def play_node_day(seed: int, name: str) -> NodeDay:
    """Play the day of a seed, and return it with its mistakes."""
    day = draw_node_day(seed, name)
    play_episodes(day, seed)
    return day


def play_episodes(day: NodeDay, seed: int = 1) -> None:
    """Play a day, and give it its notices and its mistakes."""
    with open_site(seed=seed, nodes=3, has_chat=True, timers_s=TIMERS_S) as site:
        enders = {}
        events = sorted((at, number) for number, item in enumerate(day.episodes) for at in (item.begin, item.end))
        last_end = events[-1][0]
        if day.has_mail:
            site.send_until(last_end + 15 * MINUTE, 30)
        for at, number in events:
            site.run_until(at)
            episode = day.episodes[number]
            if number in enders:
                enders[number]()
            else:
                enders[number] = episode.fault.play(site, episode.node)
        site.run_until(last_end + 15 * MINUTE)
        while site.mesh.now < last_end + RESOLVED_S and _list_open(day, site.posts):
            site.mesh.run(5 * MINUTE)
        day.letters = site.notices
        day.posts = site.posts
    day.mistakes += (f"chat: {text}" for text in _check(day, day.posts, is_mailbox=False))
    day.mistakes += (f"mailbox: {text}" for text in _check(day, day.letters, is_mailbox=True))


class Line(NamedTuple):
    """The first line of a paragraph of news."""

    at: float
    text: str

    @property
    def is_end(self) -> bool:
        return self.text.startswith("RESOLVED")

    @property
    def is_good(self) -> bool:
        return self.is_end or ", better than before:" in self.text


def _list_lines(notices: Sequence[Letter]) -> list[Line]:
    """Return the news of some notices. In each, the ends come first, so that a warning beside one is the last word."""
    found = ((item.sent_at, re.findall("(?m)^(?:WARNING|CRITICAL|RESOLVED).*", item.body)) for item in notices)
    return [Line(at, text) for at, texts in found for text in reversed(texts)]


def _list_open(day, notices) -> list[Episode]:
    """Return the faults whose last notice is a warning. Two faults of SES may have one RESOLVED."""
    lines = _list_lines(notices)
    ses_ended_at = max((line.at for line in lines if line.is_end and re.search(r"\bses\b", line.text)), default=0)
    still_open = []
    for episode in day.episodes:
        own = [line for line in lines if episode.is_told_by(line.text)]
        has_joint_end = episode.name == "blocked-link" and ses_ended_at >= episode.end
        if own and not (own[-1].is_end or has_joint_end):
            still_open.append(episode)
    return still_open


def _check(day, notices, *, is_mailbox) -> Iterator[str]:
    lines = _list_lines(notices)
    for line in lines:
        if reason := _find_falsehood(day, line):
            yield f"at {show_time(line.at)}, {reason}: {line.text}"
    for episode in day.episodes:
        own = [line for line in lines if episode.is_told_by(line.text)]
        is_due = episode.fault.words and episode.end - episode.begin >= DUE_S
        is_closed = is_mailbox and any(_closes_mailbox(other, episode.begin + DUE_S) for other in day.episodes)
        is_told = any(not line.is_end and line.at <= episode.begin + DUE_S for line in own)
        if is_due and not (is_told or is_closed):
            yield f"{episode} is not told within 20 minutes"
        if (count := len({line.at for line in own})) > NOTICES_MAX:
            yield f"{episode} has {count} notices"
    yield from (f"{episode} is not RESOLVED" for episode in _list_open(day, notices))


def _closes_mailbox(episode, at) -> bool:
    return episode.fault.closes_mailbox and episode.begin < at


def _find_falsehood(day, line) -> str:
    """Return why a line is false, or an empty string."""
    episodes = [item for item in day.episodes if item.is_told_by(line.text) and item.begin <= line.at]
    if not episodes:
        return "nothing like this was played"
    if line.is_good and all(line.at < item.end for item in episodes):
        return "the fault still lasts"
    if not line.is_good and all(line.at > item.end + LAG_S for item in episodes):
        return "the fault is long over"
    return ""


def play_calm_cluster(hours: int, seed: int) -> list[str]:
    """Play three nodes with office mail and, each day, a reload, a reboot and a rolling upgrade. Return the titles."""
    with open_site(seed=seed, nodes=3, has_chat=True) as site:
        mesh = site.mesh
        for hour in range(hours):
            if hour % 24 < 10:
                site.send_until((hour + 1) * HOUR, 4 * MINUTE)
            site.run_until(hour * HOUR + site.dice.uniform(5, 20) * MINUTE)
            if hour % 8 == 0:
                site.reload()
            elif hour % 24 in (1, 13):
                node = site.dice.choice(NODES)
                mesh.stop(node)
                mesh.run(site.dice.uniform(*FAULTS["reboot"].lasts_s))
                mesh.restart(node)
            elif hour % 24 == 2:
                for node in NODES:
                    end = drain_and_stop(site, node)
                    mesh.run(3 * MINUTE)
                    end()
                    mesh.run(MINUTE)
            site.run_until((hour + 1) * HOUR)
        return [letter.title for letter in (*site.letters, *site.posts)]
