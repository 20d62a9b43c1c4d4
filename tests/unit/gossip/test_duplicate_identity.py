"""Which of two machines with one key keeps its session, and from when on it is called a duplicate."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.linkstate import NodeId
from gossip.transport.duplicate_identity import ALIVE_S, REFUSED_S, REPORTED_S, DuplicateIdentities, read_instance

NODE = NodeId("ab" * 16)
OLDER, NEWER = 10, 20


def test_the_instance_is_read_from_metadata_whose_keys_are_pairs() -> None:
    class MetadataOfGrpcio176(list[tuple[str, str]]):
        def keys(self) -> list[tuple[str, str]]:
            return list(self)

    assert read_instance(MetadataOfGrpcio176([("other", "x"), ("smtpmesh-instance", "17")])) == 17


def test_a_restarted_node_replaces_its_dead_session() -> None:
    found = DuplicateIdentities()
    assert found.keeps_session(NODE, OLDER, NEWER, ALIVE_S + 0.1, 5.0) is None
    assert found.keeps_session(NODE, OLDER, OLDER, 0.1, 6.0) is None, "the same process dials again"
    assert found.duplicated(6.0) == ()


def test_the_machine_that_started_first_keeps_its_session_wherever_it_comes_second() -> None:
    found = DuplicateIdentities()
    assert found.keeps_session(NODE, OLDER, NEWER, 0.1, 5.0) is True
    assert found.duplicated(5.0) == ()
    assert found.keeps_session(NODE, NEWER, OLDER, 0.1, 6.0) is False
    assert found.duplicated(6.0) == (NODE,)
    assert found.duplicated(6.0 + REPORTED_S) == (NODE,)
    assert found.duplicated(6.1 + REPORTED_S) == ()


def test_a_quick_restart_is_not_taken_for_a_duplicate_identity() -> None:
    found = DuplicateIdentities()
    for now in (5.0, 5.5, 6.5):  # the last that was heard of the old process came at 4.9
        assert found.keeps_session(NODE, OLDER, NEWER, now - 4.9, now) is True
    assert found.keeps_session(NODE, OLDER, NEWER, 2.6, 7.5) is None
    assert found.duplicated(7.5) == ()
    assert not found.is_refused(NODE, NEWER, 7.5)


def test_the_refused_machine_does_not_take_over_while_the_other_one_restarts() -> None:
    found = DuplicateIdentities()
    for now in (5.0, 6.0):
        assert found.keeps_session(NODE, OLDER, NEWER, 0.1, now) is True
    assert found.is_refused(NODE, NEWER, 6.0 + REFUSED_S - 1)
    assert not found.is_refused(NODE, 30, 7.0), "the restarted original"
    assert not found.is_refused(NODE, NEWER, 6.0 + REFUSED_S)


@pytest.mark.slow
@given(st.text(max_size=40))
def test_any_instance_header_is_read_as_a_number_or_as_zero(text: str) -> None:
    assert read_instance((("smtpmesh-instance", text),)) in (0, int(text) if text.isdecimal() else 0)


def test_an_instance_is_read() -> None:
    assert read_instance((("user-agent", "x"), ("smtpmesh-instance", "117440512"))) == 117440512
    assert read_instance(None) == 0
