"""Readers together, or one alone."""

import threading

from smtp_edge.core.queue.sqlite.checkpoint import CheckpointLock
from tests.waiting import LIMIT_S


def test_readers_share_the_lock_and_keep_out_an_exclusive_holder() -> None:
    gate = CheckpointLock()
    with gate.reading(), gate.reading(), gate.alone(wait=False) as alone:
        assert not alone
    with gate.alone(wait=False) as alone:
        assert alone


def test_a_reader_waits_for_the_one_who_is_alone() -> None:
    gate, order = CheckpointLock(), list[str]()

    def read() -> None:
        with gate.reading():
            order.append("reader")

    with gate.alone(wait=True):
        thread = threading.Thread(target=read)
        thread.start()
        thread.join(0.05)
        order.append("alone")
    thread.join(LIMIT_S)
    assert order == ["alone", "reader"]


def test_the_exclusive_lock_is_granted_when_the_last_reader_leaves() -> None:
    gate, entered = CheckpointLock(), threading.Event()

    def enter() -> None:
        with gate.alone(wait=True):
            entered.set()

    with gate.reading():
        thread = threading.Thread(target=enter)
        thread.start()
        assert not entered.wait(0.05)
    assert entered.wait(LIMIT_S)
    thread.join(LIMIT_S)
