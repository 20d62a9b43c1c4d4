"""A message to a list with many dead addresses passes a real Postfix, which hangs up after some refusals.

smtplib -> relay A -> Postfix -> keeper
"""

import re
from collections import Counter
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.long_form import FULL
from tests.support.processes.one_relay import send
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.postfix import Postfix, missing

USERS = "smtpd_recipient_restrictions = check_recipient_access regexp:{ {/^dead/ 550 5.1.1 User unknown} }\n"
NO_PAUSES = "" if FULL else "smtpd_error_sleep_time = 0\n"
LIMITS = {
    "default": "",
    "hardened": "smtpd_soft_error_limit = 2\nsmtpd_hard_error_limit = 3\nsmtpd_recipient_limit = 50\n",
    "under stress": "smtpd_hard_error_limit = 1\n",
}
NAMES = [f"{'dead' if number % 4 == 0 else 'good'}{number}" for number in range(100)]
TIMEOUT_S = 600.0 if FULL else 120.0


@pytest.mark.peer("postfix")
@pytest.mark.skipif(bool(missing()), reason=missing() or "postfix")
@pytest.mark.parametrize("limits", LIMITS if FULL else ["default", "hardened"])
def test_the_living_get_one_copy_and_the_dead_a_bounce(folder: Path, limits: str) -> None:
    more = USERS + NO_PAUSES + LIMITS[limits]
    with (
        Keeper() as keeper,
        Postfix(folder / "exit", hostname="exit.postfix.test", relay_port=keeper.port, more=more) as postfix,
        Cluster(folder / "c", relays=("A",), hosts=(), external={"postfix": postfix.port}) as cluster,
    ):
        cluster.start()
        assert send(cluster.relays["relay A"], b"Subject: to all\r\n\r\nhello\r\n", *NAMES)[0] == 250

        def count_fates() -> Counter[str]:
            copies = [address for kept in keeper.messages if kept.sender for address in kept.recipients]
            bounces = b"".join(kept.data for kept in keeper.messages if not kept.sender).decode()
            bounced = re.findall(r"Final-Recipient: rfc822; (\S+)", bounces)
            return Counter([*(f"copy for {address}" for address in copies), *(f"bounce of {item}" for item in bounced)])

        wait_until(lambda: len(count_fates()) >= len(NAMES), TIMEOUT_S, "the fate of each recipient")
        expected = (f"{'bounce of' if name.startswith('dead') else 'copy for'} {name}@demo.test" for name in NAMES)
        assert count_fates() == Counter(expected)
