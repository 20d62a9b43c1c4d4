"""The sixth law: a provider's own fault bounces no good mail. `bench laws bounces` draws many more days."""

from dataclasses import replace

import pytest

from router.reading import Stage
from tests.laws.hard_days import Cap, HardDay, Mail, Outage, list_breaches, play_hard_day
from tests.laws.provider_words import MISLEADING, Words
from tests.long_form import for_release

pytestmark = pytest.mark.slow

UNKNOWN = Words("550 Policy code 23", Stage.DOT)
AT_RCPT = replace(UNKNOWN, stage=Stage.RCPT)
OF_ACCOUNT = Words("550 Your account is under review", Stage.DOT)
ROLLING = Cap(10, 30, is_rolling=True)


def write_letters(count, gap_s, batch=1, since=5.0):
    return tuple(
        Mail(since + number * gap_s, "a", "news@client.test", tuple(f"r{number}.{i}@d{i}.test" for i in range(batch)))
        for number in range(count)
    )


def write_codes(node, *times):
    return tuple(Mail(at, node, "login@client.test", (f"user{at}@codes.test",)) for at in times)


LETTERS = write_letters(30, 1.3)
BRIEFLY_OPEN = (Outage(4, 20), Outage(21, 40))
DAYS = {
    "account": HardDay(OF_ACCOUNT, LETTERS, ROLLING),
    "taught": HardDay(replace(UNKNOWN, taught="account"), LETTERS, ROLLING),
    "sender": HardDay(Words("550 Limit exceeded for user", Stage.MAIL), LETTERS, ROLLING),
    "restart": HardDay(OF_ACCOUNT, LETTERS, ROLLING, restart_at=33),
    "barely exceeded": HardDay(OF_ACCOUNT, write_letters(25, 2.8), ROLLING),
    "last recipients": HardDay(AT_RCPT, write_letters(5, 0.5, batch=4), Cap(10, 30)),
    "opens within a message": HardDay(AT_RCPT, write_letters(1, 0, batch=8), Cap(1, 0.34, is_rolling=True)),
    "stock words": HardDay(Words(MISLEADING[0], Stage.RCPT), write_letters(15, 0.4), Cap(1, 1, True), has_spare=True),
    "codes": HardDay(UNKNOWN, LETTERS[:5] + write_codes("a", 15, 20.2), outages=BRIEFLY_OPEN),
    "codes elsewhere": HardDay(UNKNOWN, LETTERS[:5] + write_codes("b", 15, 20.2), outages=BRIEFLY_OPEN, nodes="ab"),
}
LONG_OUTAGE = HardDay(UNKNOWN, write_letters(2, 900), outages=(Outage(0, 5800),), restart_at=3000)


@pytest.mark.parametrize("day", [*DAYS.values(), *for_release(LONG_OUTAGE)], ids=[*DAYS, "two in a long outage"])
def test_good_mail_waits_until_the_provider_takes_it(day):
    seen = play_hard_day(day)
    assert seen.met_fault
    assert (seen.list_good_bounces(), list(list_breaches(seen))) == ([], [])


@pytest.mark.parametrize(
    ("messages", "limit_s"),
    [
        ([["unknown-user@d.test"]], 1),
        ([["spam@d.test"]], 1),
        ([["typo-in-unknown-words@d.test"]], 11),
        ([["unrelayed-domain@d.test"]], 11),
        ([["typo-in-unknown-words@d.test", "ann@d.test"]], 1),
        ([["ann@d.test", "typo-in-unknown-words@d.test"]], 120),
        *for_release(([[f"unrelayed-domain{number}@d.test"] for number in range(5)], 5400)),
    ],
    ids=str,
)
def test_bad_mail_bounces_while_other_mail_passes(messages, limit_s):
    bad = tuple(Mail(6, "a", "news@client.test", tuple(recipients)) for recipients in messages)
    other = write_letters(20, max(4, limit_s / 20)) if limit_s < 1000 else write_letters(90, 60)
    seen = play_hard_day(HardDay(UNKNOWN, bad + other))
    assert max(delay_s for _, delay_s in seen.time_bad_mail()) <= limit_s
