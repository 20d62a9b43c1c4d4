"""Plays drawn days in the simulator, and compares the notices that arrive by mail with the faults that were played.

    python3 deploy/run.py bench notices [--seeds 1-100] [--fault NAME] [--show]
    python3 deploy/run.py bench notices --calm 48

The site has SES, SendGrid as a spare, canaries and a mailbox for notices. A day has one fault, which is one of
`bench incidents`, or one of the canaries or their mailbox. A seed also draws one node or three, a period without mail,
a spare with 100 messages a day, and up to two reloads or restarts. A day is wrong unless all of this holds:

- A fault of which `health` has warned for five minutes, or for 20 if it is the mailbox's, is told. A blip is not.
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

Canaries and the waiting times of notices are the product's own. To save CPU time, gossip and the periodic tasks of the
nodes run less often (`SLOW_TIMERS_S`): notices are checked every 15 seconds instead of every two, for example.

`--calm` plays hours with a daily digest, restarts, wrong addresses and blips of the mailbox, but no fault. No notice
may come, and no mail may take the spare. The exit status is 1 if anything is wrong.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab.runs import hush
from tests.support.simulation.on_call_days import FAULTS, play_calm_hours, play_day


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=parse_seeds, default="1-100", help="one seed, or FIRST-LAST")
    parser.add_argument("--fault", choices=FAULTS, default="", help="play this fault on each day")
    parser.add_argument("--show", action="store_true", help="print the days that are right too")
    parser.add_argument("--calm", type=int, metavar="HOURS", help="play so many hours without a fault")
    parser.add_argument("--jobs", type=int, help="the number of processes")
    options = parser.parse_args()
    if options.calm:
        calm = play_calm_hours(options.calm, options.seeds[0])
        print(f"{len(calm.titles)} notices, {calm.at_spare} messages at the spare, canaries: {calm.canaries}")
        print(*calm.titles, sep="\n")
        return int(bool(calm.titles or calm.at_spare))
    wrong = 0
    counts: Counter[int] = Counter()
    with ProcessPoolExecutor(options.jobs, initializer=hush) as pool:
        days = pool.map(partial(play_day, name=options.fault), options.seeds)
        for seed, day in zip(options.seeds, days, strict=True):
            wrong += bool(day.mistakes)
            counts[sum(letter.arrives_at is not None for letter in day.letters)] += 1
            if day.mistakes or options.show:
                print(f"seed {seed}: {day.describe()}", flush=True)
    print("days by their number of notices:", ", ".join(f"{count}: {counts[count]}" for count in sorted(counts)))
    print(f"{wrong} of {len(options.seeds)} days are wrong")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
