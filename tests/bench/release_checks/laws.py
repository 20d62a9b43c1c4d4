"""Tests the six laws of routing on drawn simulated clusters. `tests/laws/laws.py` states the laws.

    python3 deploy/run.py bench laws [--seeds FIRST-LAST | --release] [--only TROUBLE ... | --calm] [LAW ...]

By default it plays the seeds that have found a fault before (`tests/laws/seeds.py`). `--release` adds the new seeds of
the coming release, which nobody should play earlier. The same seed and options always draw the same pair.

It prints the set-up of each pair that breaks a law, with `+` before what the other set-up of the pair lacks. Then it
prints the share of broken pairs for each law, how often each exception has applied, and the pairs that would have
broken for each known cause. It exits with 1 if a law is broken for another cause. The new seeds of a release fail only
if good mail bounces, or if more of them break or need a known cause than chance explains.

The check `ordinary` plays days without faults, with mail for up to 2,000 recipients or a backlog of several days at a
quota. The law `bounces` plays a provider's caps and outages in any words. It also prints how many good recipients have
bounced under each of its exceptions, and how long the bounces of bad mail have taken on those days.

Finished seeds are saved. After a signal the bench prints their summary, and the same command continues.
"""

import argparse
import math
import sys
from collections import Counter

from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab.figures import spread, table
from tests.bench.lab.saved_runs import SavedRuns, report_stop
from tests.laws.causes import CAUSES, NEXT_MINUTE, OF_UNUSED_RATES
from tests.laws.excuses import EXCUSES
from tests.laws.hard_days import BAD_REPLIES, EXCEPTIONS
from tests.laws.laws import BOUNCES, BY_CHANCE, CHECKS, Verdict, check
from tests.laws.seeds import COSTLY_SEEDS, SEEDS, draw_new_seeds, list_excesses, list_pairs
from tests.laws.setups import Trouble
from tests.support.processes.releases import RELEASES


def summarize(verdicts: dict[str, dict[int, Verdict]]) -> str:
    """Return the tables of the broken pairs, of the exceptions and of the known causes."""
    laws = [["law", "broken pairs", "pairs without mail to compare", "messages", "seeds"]]
    for law, by_seed in verdicts.items():
        broken = [str(seed) for seed, verdict in by_seed.items() if verdict.breach]
        judged = sum(verdict.judged for verdict in by_seed.values())
        empty = sum(not verdict.judged for verdict in by_seed.values())
        laws.append([law, f"{len(broken)} of {len(by_seed)}", str(empty), str(judged), " ".join(broken)])
    excused = [verdict.excused for by_seed in verdicts.values() for verdict in by_seed.values()]
    messages = sum(excused, Counter())
    exceptions = [["late mail that is excused", "pairs", "messages"]]
    texts = [*EXCUSES, BY_CHANCE]
    exceptions += [[text, str(sum(text in counts for counts in excused)), str(messages[text])] for text in texts]
    return f"{table(laws)}\n\n{table(exceptions)}\n\n{table(count_causes(verdicts))}"


def count_causes(verdicts: dict[str, dict[int, Verdict]]) -> list[list[str]]:
    """Return the rows of the table of known causes."""
    known = [
        (f"{law} {seed}", item)
        for law, by_seed in verdicts.items()
        for seed, verdict in by_seed.items()
        for item in verdict.known
    ]
    rows = [["known cause", "pairs", "messages or backlogs", "longest delay", "seeds"]]
    for cause in (*CAUSES, *OF_UNUSED_RATES, NEXT_MINUTE):
        pairs = dict.fromkeys(pair for pair, item in known if item.cause == cause)
        delays_s = [item.delay_s for _, item in known if item.cause == cause]
        longest = f"{max(delays_s):.1f} s" if any(delays_s) else "-"
        rows.append([cause, str(len(pairs)), str(len(delays_s)), longest, ", ".join(pairs)])
    return rows


def summarize_bounces(by_seed: dict[int, Verdict]) -> str:
    """Return the tables of the good mail that has bounced under an exception, and of the bad mail."""
    good = [["good mail that may bounce", "days", "recipients", "seeds"]]
    for text in EXCEPTIONS:
        counts = {seed: verdict.excused[text] for seed, verdict in by_seed.items() if verdict.excused[text]}
        good.append([text, str(len(counts)), str(sum(counts.values())), " ".join(map(str, counts))])
    bad = [["bad mail", "bounced", "after seconds", "still waits at the end of its day"]]
    for flaw in BAD_REPLIES:
        times_s = [time_s for verdict in by_seed.values() for kind, time_s in verdict.bad_mail if kind == flaw]
        ended_s = [time_s for time_s in times_s if time_s < math.inf]
        bad.append([flaw, str(len(ended_s)), spread(ended_s, digits=0), str(times_s.count(math.inf))])
    return f"{table(good)}\n\n{table(bad)}"


def main() -> int:
    troubles = {trouble.name.lower(): trouble for trouble in Trouble}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("laws", nargs="*", metavar="LAW", help=f"{', '.join(CHECKS)}; by default all")
    seeds = parser.add_mutually_exclusive_group()
    seeds.add_argument("--seeds", type=parse_seeds, help="one seed, or FIRST-LAST, instead of the kept ones")
    seeds.add_argument("--release", action="store_true", help="also play the new seeds of the coming release")
    faults = parser.add_mutually_exclusive_group()
    faults.add_argument("--only", action="append", choices=troubles, help="draw only faults of this kind")
    faults.add_argument("--calm", action="store_true", help="draw no faults, and no habits of providers")
    arguments = parser.parse_args()
    if unknown := set(arguments.laws) - set(CHECKS):
        parser.error(f"there is no law {unknown.pop()!r}; there are: {', '.join(CHECKS)}")
    drawn = [] if arguments.calm else [troubles[name] for name in arguments.only or troubles]
    verdicts: dict[str, dict[int, Verdict]] = {law: {} for law in arguments.laws or CHECKS}
    new_seeds = draw_new_seeds(RELEASES[-1]) if arguments.release else ()
    kept = [] if arguments.seeds else [*list_pairs(SEEDS), *list_pairs(COSTLY_SEEDS)]
    pairs = [*kept, *list_pairs(dict.fromkeys(verdicts, arguments.seeds or new_seeds))]
    runs = [(law, seed, tuple(drawn)) for law, seed in pairs if law in verdicts]
    saved = SavedRuns("laws")
    for (law, seed, _), verdict in saved.play(check, runs):
        verdicts[law][seed] = verdict
        if verdict.breach:
            print(f"{law} {seed}: {verdict.breach}\n", flush=True)
    verdicts = {law: dict(sorted(by_seed.items())) for law, by_seed in verdicts.items()}
    print(summarize(verdicts))
    if verdicts.get(BOUNCES):
        print(f"\n{summarize_bounces(verdicts[BOUNCES])}")
    new = {law: {seed: verdicts[law][seed] for seed in new_seeds if seed in verdicts[law]} for law in verdicts}
    excesses = list(list_excesses(new))
    print(*excesses, sep="\n")
    if saved.was_stopped:
        return report_stop(sum(map(len, verdicts.values())), len(runs))
    is_broken = any(verdicts[law][seed].breach for law, seed, _ in runs if seed not in new_seeds)
    return int(is_broken or bool(excesses))


if __name__ == "__main__":
    sys.exit(main())
