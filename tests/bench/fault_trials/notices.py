"""Plays drawn days in the simulator, and compares the notices that arrive with the faults that were played.

    python3 deploy/run.py bench notices [--seeds 1-150] [--fault NAME] [--show]
    python3 deploy/run.py bench notices --applications [--seeds 1-150] [--fault NAME] [--show]
    python3 deploy/run.py bench notices --calm 48 [--cluster]
    python3 deploy/run.py bench notices --ordinary [--seeds 1-60] [--show]

The site has SES, SendGrid as a spare, canaries, and a mailbox and a URL for notices.

Two days of three have one fault of a provider: one of `bench incidents`, a rate limit, or one of the canaries or their
mailbox. A seed also draws one node or three, a period without mail, a spare with 100 messages a day, and up to two
reloads or restarts. Such a day is wrong unless all of this holds:

- If SES has taken none of three or more good messages for 20 minutes, both targets have been told by then.
- A day without a notice has one of the reasons that the summary lists, which are read from what was played.
- A fault of which `health` has warned for five minutes is told; for 20 if it is a rate or the mailbox. A blip is not.
- At most three notices arrive.
- No RESOLVED is sent while the fault lasts. One is sent within 40 minutes of the evidence: a message after a total
  fault, 60 after a partial one, or two punctual canaries.
- Each "Mail now leaves through" is true, and no mail is called lost after all canaries have arrived.

The exceptions are these:

- A spare whose quota runs out is a second fault, for which three more notices may arrive.
- The fault `shard` loses a fifth of the mail. Most canaries arrive, so it may be RESOLVED while it lasts.
- A host on a blocklist has no evidence before its 80 minutes of giving way are over.
- A day ends four hours after its fault. If there is no evidence by then, no RESOLVED is due.
- "Mail now leaves through" is compared with the messages of the next two minutes only if there are at least two, and
  not during a partial fault, or just before a reload, a restart or the end of the fault.

On every third day, one of three nodes is stopped, crashes, is unplugged, fills its disk, has an expiring certificate or
a blocked link, or is stopped by plan. Most of these days have a second fault, of a node or of the providers. Then:

- Each fault that lasts for 20 minutes is told by then at each target that is within reach. A planned stop is not told.
- Each fault has at most three notices, of which the last says RESOLVED.
- No notice tells of anything that was not played, or calls a fault resolved or better while it lasts.

Each seed then plays a second day, which asks whether the mail of two applications gets out; `--applications` plays only
these. The main provider refuses one sender, one big domain or all mail, a filter turns mail away, or a login fails. The
seed also draws a quiet or a busy site, one provider or two, one node or three, a restart, and whether bounces go to a
store, pass the provider, or are refused by it. A message has failed if it has not left after five minutes: it was
turned away, has bounced, or waits. The notices at the URL must keep these rules:

- If five messages of an application have failed in a row, a notice has come 20 minutes later.
- Nothing is called RESOLVED after those five, until a message of that application has left. The other application's
  login or filter may be.
- No trouble is in the title of more than four notices.
- The last notice leaves nothing open, unless 20 messages have bounced, or a spare keeps mail from testing the provider.

No notice is due if mail of the application has left within those 20 minutes, or until one node has had five of the
messages.

Canaries and the waiting times of notices are the product's own. To save CPU time, gossip and the periodic tasks of the
nodes run less often (`SLOW_TIMERS_S`): notices are checked every 15 seconds instead of every two, for example.

`--calm` plays hours with a daily digest, restarts, wrong addresses and blips of the mailbox, but no fault. No notice
may come, and no mail may take the spare. With `--cluster`, three nodes have reloads, reboots and rolling upgrades
instead.

`--ordinary` plays days without a fault at a quiet or a busy site, with one provider or two, and one node or three. Of
the mail, 1 to 5 % is bad, and all hosts refuse it alike, in known or unknown words. Some good mail needs converting.

- `health` has only notes, no notice comes, and no host is suspended.
- The cheapest host takes good mail within five seconds.
- The bounce of bad mail arrives within a minute, or within two hours if the reply does not blame the message.

One excuse is counted, because an outage looks the same: nothing has passed at a node since a refusal that does not
blame the message, or since the third refusal in a row.

The exit status is 1 if anything is wrong. Finished days are saved. After a signal the bench prints their summary, and
the same command continues.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Sequence

from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab.figures import spread
from tests.bench.lab.saved_runs import SavedRuns, report_stop
from tests.support.simulation.application_days import APPLICATION_FAULTS, ApplicationDay, play_application_day
from tests.support.simulation.bad_mail_days import OrdinaryDay, play_ordinary_day
from tests.support.simulation.node_days import NODE_FAULTS, NodeDay, play_calm_cluster, play_node_day
from tests.support.simulation.on_call_days import DUE_S, FAULTS, Day, play_calm_hours, play_day


def play(seed: int, name: str = "") -> Day | NodeDay:
    """Play the day of a seed. Successive seeds take the faults in turn, unless one is named."""
    thirds, rest = divmod(seed, 3)
    names, number = (list(FAULTS), seed - thirds) if rest else (list(NODE_FAULTS), thirds)
    name = name or names[number % len(names)]
    return play_node_day(seed, name) if name in NODE_FAULTS else play_day(seed, name)


def summarize_ordinary(days: Sequence[OrdinaryDay]) -> str:
    """Return the alarms of some ordinary days, and the times of their bounces."""
    minutes = sum(day.warned_s for day in days) / 60
    lines = [
        f"{sum(bool(day.warnings) for day in days)} days have warnings, for {minutes:.0f} minutes in all",
        f"{sum(bool(day.letters) for day in days)} days have notices, {sum(len(day.letters) for day in days)} in all",
    ]
    for known, words in ((True, "blames the message"), (False, "does not blame it")):
        times_s = [time_s for day in days for time_s in day.list_bounce_times_s(known=known)]
        lines.append(f"{len(times_s)} bounces after a reply that {words}, in seconds: {spread(times_s, digits=0)}")
    return "\n".join(lines)


def play_days(name: str, play_one: Callable, options: argparse.Namespace, *arguments: str) -> list:
    """Play the day of each seed until a signal comes, and print the wrong ones. Return the days that have ended."""
    runs = [(seed, *arguments) for seed in options.seeds]
    days = []
    for (seed, *_), day in SavedRuns(name).play(play_one, runs, options.jobs):
        days.append(day)
        if day.mistakes or options.show:
            print(f"seed {seed}: {day.describe()}", flush=True)
    return days


def conclude(days: Sequence, options: argparse.Namespace) -> int:
    """Print and return how many days are wrong. Exit if a signal has stopped the bench."""
    wrong = sum(bool(day.mistakes) for day in days)
    print(f"{wrong} of {len(days)} days are wrong")
    if len(days) < len(options.seeds):
        sys.exit(report_stop(len(days), len(options.seeds)))
    return wrong


def check_ordinary_days(options: argparse.Namespace) -> int:
    days = play_days("ordinary-days", play_ordinary_day, options)
    print(summarize_ordinary(days))
    return int(bool(conclude(days, options)))


def check_days(name: str, play_one: Callable[..., Day | NodeDay | ApplicationDay], options: argparse.Namespace) -> int:
    """Play the day of each seed, print the wrong ones and a summary, and return how many are wrong."""
    days = play_days(name, play_one, options, options.fault)
    counts: Counter[int] = Counter()
    silent: Counter[str] = Counter()
    told_after_s: list[float] = []
    for day in days:
        notices = day.posts if isinstance(day, ApplicationDay) else day.letters
        counts[sum(letter.arrives_at is not None for letter in notices)] += 1
        if not (day.letters or day.posts):
            silent[day.excuse or "no reason"] += 1
        if isinstance(day, ApplicationDay) and day.told_after_s is not None:
            told_after_s.append(day.told_after_s)
    print("days by their number of notices:", ", ".join(f"{count}: {counts[count]}" for count in sorted(counts)))
    for excuse, count in silent.most_common():
        print(f"{count} days without a notice: {excuse}")
    if told_after_s:
        minutes = [time_s / 60 for time_s in told_after_s]
        late = sum(time_s > DUE_S for time_s in told_after_s)
        print(
            f"minutes from the fifth failed message to the first notice: {spread(minutes, digits=0)}; {late} above 20"
        )
    return conclude(days, options)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=parse_seeds, default="1-150", help="one seed, or FIRST-LAST")
    faults = [*FAULTS, *NODE_FAULTS, *APPLICATION_FAULTS]
    parser.add_argument("--fault", choices=faults, default="", help="play this fault on each day")
    parser.add_argument("--show", action="store_true", help="print the days that are right too")
    parser.add_argument("--calm", type=int, metavar="HOURS", help="play so many hours without a fault")
    parser.add_argument("--cluster", action="store_true", help="play the calm hours on three nodes")
    parser.add_argument("--ordinary", action="store_true", help="play days with bad mail, but without a fault")
    parser.add_argument("--applications", action="store_true", help="play only the days that ask the applications")
    parser.add_argument("--jobs", type=int, help="the number of processes")
    options = parser.parse_args()
    if options.ordinary:
        return check_ordinary_days(options)
    if options.calm and options.cluster:
        titles = play_calm_cluster(options.calm, options.seeds[0])
        print(f"{len(titles)} notices", *titles, sep="\n")
        return int(bool(titles))
    if options.calm:
        calm = play_calm_hours(options.calm, options.seeds[0])
        print(f"{len(calm.titles)} notices, {calm.at_spare} messages at the spare, canaries: {calm.canaries}")
        print(*calm.titles, sep="\n")
        return int(bool(calm.titles or calm.at_spare))
    wrong = 0
    if not (options.applications or options.fault in APPLICATION_FAULTS):
        wrong += check_days("days", play, options)
    if options.fault in ("", *APPLICATION_FAULTS):
        print("the days of the applications:")
        wrong += check_days("application-days", play_application_day, options)
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
