"""Own payloads are made to fit the wire: nothing that we publish may be rejected by a receiver."""

import contextlib
import random
import string
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.linkstate import ClassLoad, HostEvidence, Kind, Links, LinkState, Load, NodeInfo, WaitingMail
from gossip.transport.grpc_log import KEYS_MAX, Repeats
from gossip.wire.codec import BODY_BYTES_MAX
from gossip.wire.payloads import TEXT_MAX, WireError, decode_payload
from gossip.wire.sharding import WAITING_MAX, fit, shard_links
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from tests.unit.gossip.simulated_network import IDENTITIES, link, record_of

NODE = IDENTITIES[0]


def test_an_address_literal_is_a_good_link() -> None:
    links = (link("mx:[IPv6:::1]"), link("mx:[192.0.2.1]"))
    assert shard_links(links) == ([Links(links)], [])


def test_a_link_that_cannot_be_encoded_is_left_out_with_one_complaint() -> None:
    shards, complaints = shard_links([link("host:a"), link("nonsense"), link("host:b", capacity_mmps=-1)])
    assert shards == [Links((link("host:a"),))]
    assert [text.split(" is not")[0] for text in complaints] == ["link 'nonsense'", "link 'host:b'"]


def test_too_many_classes_of_a_link_are_cut() -> None:
    names = tuple(f"class-{number}" for number in range(2001))
    [shard], complaints = shard_links([link(classes=names)])
    assert isinstance(shard, Links)
    assert shard.links[0].classes == names[:2000]
    assert complaints == ["link 'host:a': only 2000 of its classes are advertised"]


def test_a_thousand_of_the_longest_names_arrive_in_a_record_that_earlier_releases_accept() -> None:
    rng = random.Random(1)
    names = tuple("".join(rng.choices(string.ascii_letters + string.digits + "._-", k=64)) for _ in range(2000))
    [shard], _ = shard_links([link(classes=names)])
    record = record_of(NODE, Kind.LINKS, shard)
    assert record.payload.links[0].classes[:1000] == names[:1000]
    assert pb.Body.FromString(record.body).links.links[0].classes == list(names[:256])


@given(packed=st.binary() | st.binary().map(zlib.compress))
def test_packed_classes_are_printable_or_refused(packed: bytes) -> None:
    body = pb.Body(links={"links": [{"hop": "host:a", "more_classes": packed}]})
    with contextlib.suppress(WireError):
        assert "".join(decode_payload(body, Kind.LINKS)[0].links[0].classes).isprintable()


def test_packed_classes_are_bounded_when_they_are_unpacked() -> None:
    body = pb.Body(links={"links": [{"hop": "host:a", "more_classes": zlib.compress(b"a\n" * 2_000_000)}]})
    with pytest.raises(WireError):
        decode_payload(body, Kind.LINKS)


def test_the_largest_of_too_many_backlogs_are_advertised() -> None:
    load, _ = fit(Load(classes=tuple(ClassLoad(f"c{number}", number, 0) for number in range(300))))
    assert min(item.backlog_count for item in load.classes) == 44


def test_the_classes_with_the_most_waiting_mail_are_named_and_the_others_summed_up() -> None:
    waiting = tuple(WaitingMail(f"mx:{number}.test", number, 5000 - number) for number in range(1, 101))
    load, complaints = fit(Load(waiting=waiting))
    assert isinstance(load, Load)
    assert len(load.waiting) == WAITING_MAX == 16
    assert load.waiting[0] == WaitingMail("mx:100.test", 100, 4900)
    assert load.waiting[-1] == WaitingMail("", sum(range(1, 86)), 4915)
    assert fit(load)[0] == load
    assert complaints == []
    assert fit(Load(waiting=waiting[:16]))[0] == Load(waiting=waiting[:16][::-1])


def test_shards_are_bounded_in_bytes_too() -> None:
    names = tuple(f"{number:03d}-{'x' * 200}" for number in range(200))
    links = [link(f"host:h{number}", classes=names) for number in range(5)]
    shards, complaints = shard_links(links)
    assert complaints == []
    assert len(shards) == 5
    assert all(len(record_of(NODE, Kind.LINKS, shard).body) < BODY_BYTES_MAX for shard in shards)


def test_only_the_links_that_have_changed_are_encoded_again() -> None:
    known = {}
    [before], _ = shard_links([link("host:a"), link("host:b")], known)
    [after], _ = shard_links([link("host:a"), link("host:b", cost=7)], known)
    assert after.links[0] is before.links[0]
    assert after.links[1].cost == 7


def test_no_links_are_one_empty_shard() -> None:
    assert shard_links([]) == ([Links()], [])


def test_the_texts_of_a_node_are_cleaned() -> None:
    info, complaints = fit(NodeInfo("a\nb", "x" * 300, "m:1"))
    assert info == NodeInfo("a?b", "x" * TEXT_MAX, "m:1")
    assert len(complaints) == 2


def test_invalid_and_excess_tags_are_left_out() -> None:
    info, complaints = fit(NodeInfo("a", "g", "m", tags=("eu", "EU", *(f"t{number:02}" for number in range(20)))))
    assert isinstance(info, NodeInfo)
    assert (info.tags[0], len(info.tags), len(complaints)) == ("eu", 16, 1)
    assert fit(NodeInfo("a", "g", "m", tags=("us", "eu"))) == (NodeInfo("a", "g", "m", tags=("eu", "us")), [])


def test_load_is_bounded_in_count_and_bytes() -> None:
    many = Load(classes=tuple(ClassLoad(f"c{number}", 1, 1) for number in range(300)))
    fitted, complaints = fit(many)
    assert isinstance(fitted, Load)
    assert (len(fitted.classes), complaints) == (256, ["load: only the first 256 classes are advertised"])
    long = Load(classes=tuple(ClassLoad("ä" * 255, 1, 1) for _ in range(256)))
    fitted, complaints = fit(long)
    assert len(record_of(NODE, Kind.LOAD, fitted).body) < BODY_BYTES_MAX
    assert len(complaints) == 1


TEXT = st.text(max_size=300)
NUMBER = st.integers(-(2**70), 2**70)


@pytest.mark.slow
@given(hop=TEXT, number=NUMBER, classes=st.lists(TEXT, max_size=5), name=TEXT)
def test_every_fitted_record_can_be_decoded(hop: str, number: int, classes: list[str], name: str) -> None:
    state: LinkState = link(hop, capacity_mmps=number, samples=number, classes=tuple(classes))
    loads = Load(0, 0, tuple(ClassLoad(item, number, number) for item in classes))
    payloads = [*shard_links([state, link()])[0], fit(NodeInfo(name, name, name))[0], fit(loads)[0]]
    for kind, payload in zip((Kind.LINKS, Kind.NODE, Kind.LOAD), payloads, strict=True):
        assert record_of(NODE, kind, payload).payload == payload


@pytest.mark.parametrize(("later_s", "new"), [(0, False), (59, False), (60, True)])
def test_a_repeated_complaint_is_reported_once_a_minute(later_s: float, new: bool) -> None:
    repeats = Repeats()
    assert repeats.is_new("x", 100)
    assert repeats.is_new("y", 100)
    assert repeats.is_new("x", 100 + later_s) is new


def test_the_table_of_repeated_complaints_is_bounded() -> None:
    repeats = Repeats()
    for number in range(KEYS_MAX + 1):
        assert repeats.is_new(number, 0)
    assert repeats.is_new(0, 0)
    assert not repeats.is_new(KEYS_MAX, 0)


def test_a_change_of_one_link_changes_one_small_shard() -> None:
    peers = [link(f"peer:{number:032x}") for number in range(100)]
    before, _ = shard_links([link("host:a"), *peers])
    after, _ = shard_links([link("host:a", capacity_mmps=1), *peers[:-1], link(peers[-1].hop, capacity_mmps=1)])
    assert [len(new.links) for old, new in zip(before, after, strict=True) if old != new] == [1, 4]


def test_evidence_is_bounded_and_arrives_as_it_was_sent() -> None:
    evidence = tuple(HostEvidence(2**64 - number, 2**41, 2**42, is_outdated=True) for number in range(1, 2000))
    fitted, _ = fit(Load(evidence=evidence))
    assert record_of(NODE, Kind.LOAD, fitted).payload == fitted == Load(evidence=evidence[:128])
