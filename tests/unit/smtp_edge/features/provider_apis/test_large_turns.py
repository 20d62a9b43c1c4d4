"""Large messages take turns at an API, and those that go unanswered hold up no others."""

import asyncio

from router.decision import OutcomeKind
from router.reading import Silence, Step
from smtp_edge.features.provider_apis.large_turns import LargeTurns
from tests.unit.smtp_edge.core.send.jobs import job
from tests.waiting import until

LARGE = job(body=b"Subject: Large\r\n\r\n" + b"x" * 1_100_000 + b"\r\n")


async def test_the_messages_behind_an_unanswered_one_are_routed_again_and_a_test_gets_its_turn():
    turns = LargeTurns()
    sent = []

    async def hang(job):
        sent.append(job)
        await asyncio.Event().wait()

    attempts = [asyncio.create_task(turns.send(LARGE, hang)) for _ in range(6)]
    await until(lambda: len(sent) == 4)
    sent[0].on_silence(Silence(Step.REQUEST, 6, 5.5, can_leave=False))
    assert [(await attempt).kind for attempt in attempts[4:]] == [OutcomeKind.CANCELLED] * 2
    attempts.append(asyncio.create_task(turns.send(LARGE, hang)))
    await until(lambda: len(sent) == 5)
    for attempt in attempts:
        attempt.cancel()
    await asyncio.wait(attempts)
