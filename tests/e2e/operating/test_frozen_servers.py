"""A real relay whose outside server freezes. `bench frozen_servers` has all kinds, and measures the delays."""

import asyncio

from tests.bench.fault_trials.frozen_servers import play

NAMES = {"milter": "the milter at inet:127.0.0.1:", "policy": "the policy service at inet:127.0.0.1:"}
NAMES |= {"clamav": "clamd at 127.0.0.1:", "mtahooks": "the MTA hook at http://127.0.0.1:"}


def test_health_names_the_server_and_all_mail_leaves_after_the_thaw() -> None:
    async def play_all():
        return await asyncio.gather(*(play(kind, 0.7, 0.7, timeout="1s") for kind in NAMES))

    for name, result in zip(NAMES.values(), asyncio.run(play_all()), strict=True):
        assert name in result.finding
        assert (result.missing, result.exit_code) == (0, 0)
