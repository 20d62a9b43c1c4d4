"""Encodes gossip frames and records as protocol buffers, and decodes and validates those that arrive."""

import hashlib
import re
from collections.abc import Iterable

from google.protobuf.message import DecodeError

from gossip.linkstate import KIND_MAX, Key, Links, NodeId, Payload, Urgency, Version
from gossip.wire.frames import (
    Aged,
    Announce,
    Answer,
    Buckets,
    Check,
    Chunk,
    Digest,
    Fetch,
    Frame,
    Graft,
    Held,
    Hello,
    Memo,
    Prune,
    Push,
    Record,
    Request,
    Revocations,
)
from gossip.wire.payloads import EPOCH_MAX, UINT32_MAX, WireError, decode_payload, encode_payload, read_fields
from smtpmesh.gossip.v1 import gossip_pb2 as pb

BODY_BYTES_MAX = 64 * 1024
LIFETIME_MAX_S = 86_400
SHARD_MAX = 1000
BUCKETS = 256
ROOT_BYTES = 8
ID_BYTES = 12
IDS_MAX = 2000
PATH_MAX = 12
REVOCATIONS_MAX = 10_000
MEMO_BYTES_MAX = 32 * 1024

_NODE_ID = re.compile(r"[0-9a-f]{32}")


def encode_body(
    key: Key,
    version: Version,
    cluster: str,
    payload: Payload,
    *,
    certificate: bytes,
    issued_at: int,
    lifetime_s: int,
    urgency: Urgency = Urgency.REFRESH,
) -> bytes:
    """Encode the body of a record, which is the bytes that its origin signs."""
    body = pb.Body(
        cluster=cluster,
        key=encode_key(key),
        epoch=version.epoch,
        sequence=version.sequence,
        issued_at=issued_at,
        lifetime_s=lifetime_s,
        urgency=int(urgency),
    )
    encode_payload(body, payload, certificate)
    signed: bytes = body.SerializeToString(deterministic=True)
    return signed


def decode_record(body: bytes, signature: bytes, links: Links | None = None) -> Record:
    """Decode a record without verifying its signature. Raises WireError if the bytes are malformed.

    `links` is the payload of a LINKS record that this node has just checked and encoded itself.
    """
    if len(body) > BODY_BYTES_MAX:
        raise WireError("advertisement is too long")
    try:
        message = pb.Body.FromString(body)
    except DecodeError as error:
        raise WireError("advertisement cannot be decoded") from error
    key = decode_key(message.key)
    if not 1 <= message.lifetime_s <= LIFETIME_MAX_S:
        raise WireError("lifetime out of bounds")
    if message.epoch > EPOCH_MAX:
        raise WireError("epoch out of bounds")
    payload, certificate = decode_payload(message, key.kind) if links is None else (links, b"")
    return Record(
        key,
        Version(message.epoch, message.sequence),
        message.cluster,
        message.lifetime_s,
        payload,
        certificate,
        body,
        signature,
        Urgency(min(message.urgency, Urgency.REFRESH)),
        mark_of(body),
    )


def mark_of(body: bytes) -> int:
    """Compute the 128-bit digest that identifies a record's content."""
    return int.from_bytes(hashlib.blake2b(body, digest_size=16).digest(), "big")


def encode_key(key: Key) -> pb.RecordKey:
    return pb.RecordKey(origin=key.origin, kind=int(key.kind), shard=key.shard)


def decode_key(message: pb.RecordKey) -> Key:
    """Decode a record key. Raises WireError if it is malformed."""
    if not _NODE_ID.fullmatch(message.origin) or message.shard > SHARD_MAX or not 1 <= message.kind <= KIND_MAX:
        raise WireError("bad record key")
    return Key(NodeId(message.origin), message.kind, message.shard)


# -- frames ------------------------------------------------------------------------------------------------------------


def encode_frame(frame: Frame) -> pb.Frame:  # noqa: C901
    match frame:
        case Hello():
            return pb.Frame(hello=_encode_hello(frame))
        case Push():
            return pb.Frame(push=pb.Push(advertisements=_encode_items(frame.items)))
        case Announce():
            return pb.Frame(announce=pb.Announce(ids=_encode_ids(frame.ids)))
        case Graft():
            return pb.Frame(graft=pb.Graft(ids=_encode_ids(frame.ids)))
        case Prune():
            return pb.Frame(prune=pb.Prune())
        case Buckets():
            return pb.Frame(buckets=pb.Buckets(sums=frame.sums))
        case Digest():
            return pb.Frame(digest=_encode_digest(frame))
        case Request():
            return pb.Frame(request=pb.Request(keys=[encode_key(key) for key in frame.keys]))
        case Fetch():
            return pb.Frame(fetch=pb.Fetch(after=encode_key(frame.after) if frame.after is not None else None))
        case Chunk():
            last = encode_key(frame.last) if frame.last is not None else None
            return pb.Frame(chunk=pb.Chunk(advertisements=_encode_items(frame.items), last=last, done=frame.done))
        case Check():
            return pb.Frame(check=pb.Check(**read_fields(frame)))
        case Answer():
            return pb.Frame(answer=pb.Answer(**read_fields(frame, silent_ms=min(UINT32_MAX, frame.silent_ms))))
        case Revocations():
            items = [pb.Revocation(body=body, signature=signature) for body, signature in frame.items]
            return pb.Frame(revocations=pb.Revocations(items=items))
        case Memo():
            return pb.Frame(memo=encode_memo(frame))


def decode_frame(message: pb.Frame) -> Frame | None:  # noqa: C901
    """Decode a frame, or return None if this release does not know its kind. Raises WireError if it is malformed."""
    match message.WhichOneof("frame"):
        case "hello":
            return _decode_hello(message.hello)
        case "push":
            return Push(*_decode_items(message.push.advertisements))
        case "announce":
            return Announce(_decode_ids(message.announce.ids))
        case "graft":
            return Graft(_decode_ids(message.graft.ids))
        case "prune":
            return Prune()
        case "buckets":
            if len(message.buckets.sums) != BUCKETS:
                raise WireError("bad number of buckets")
            return Buckets(tuple(message.buckets.sums))
        case "digest":
            return _decode_digest(message.digest)
        case "request":
            return Request(tuple(decode_key(key) for key in message.request.keys))
        case "fetch":
            return Fetch(decode_key(message.fetch.after) if message.fetch.HasField("after") else None)
        case "chunk":
            items, faults = _decode_items(message.chunk.advertisements)
            last = decode_key(message.chunk.last) if message.chunk.HasField("last") else None
            return Chunk(items, last, message.chunk.done, faults)
        case "check":
            return Check(message.check.number, *_decode_path(message.check.target, message.check.path))
        case "answer":
            answer = message.answer
            target, path = _decode_path(answer.target, answer.path)
            return Answer(answer.number, target, path, answer.session, answer.silent_ms)
        case "revocations":
            if len(message.revocations.items) > REVOCATIONS_MAX:
                raise WireError("too many revocations")
            return Revocations(tuple((item.body, item.signature) for item in message.revocations.items))
        case "memo":
            return decode_memo(message.memo)
    return None


def frame_kind(frame: Frame) -> str:
    """Return the lower-case name of a frame's kind, for counters."""
    return type(frame).__name__.lower()


def encode_memo(memo: Memo) -> pb.Memo:
    return pb.Memo(body=memo.body, signature=memo.signature)


def decode_memo(message: pb.Memo) -> Memo:
    """Decode a memo. Raises WireError if it is too long."""
    if len(message.body) + len(message.signature) > MEMO_BYTES_MAX:
        raise WireError("memo is too long")
    return Memo(message.body, message.signature)


def _encode_hello(hello: Hello) -> pb.Hello:
    return pb.Hello(
        sequence=hello.sequence,
        heard=hello.heard,
        root=hello.root.to_bytes(ROOT_BYTES, "big"),
        loop_lag_ms=min(UINT32_MAX, hello.lag_ms),
        wanted=hello.wanted,
        records=hello.records,
        protocol=hello.protocol,
        held_ms=min(UINT32_MAX, hello.held_ms),
        rest_s=hello.rest_s,
        sent_at=min(UINT32_MAX, max(0, hello.sent_at)),
        grace_ms=hello.grace_ms,
    )


def _decode_hello(message: pb.Hello) -> Hello:
    return Hello(
        message.sequence,
        message.heard,
        int.from_bytes(message.root[:ROOT_BYTES], "big"),
        message.loop_lag_ms,
        message.wanted,
        message.records,
        message.protocol,
        message.held_ms,
        message.rest_s,
        message.sent_at,
        message.grace_ms,
    )


def _encode_digest(digest: Digest) -> pb.Digest:
    held = [
        pb.Held(key=encode_key(line.key), epoch=line.version.epoch, sequence=line.version.sequence, mark=line.mark)
        for line in digest.held
    ]
    return pb.Digest(buckets=bytes(sorted(digest.buckets)), held=held)


def _decode_digest(message: pb.Digest) -> Digest:
    held = tuple(Held(decode_key(line.key), Version(line.epoch, line.sequence), line.mark) for line in message.held)
    return Digest(frozenset(message.buckets), held)


def _encode_items(items: Iterable[Aged]) -> list[pb.Advertisement]:
    return [
        pb.Advertisement(
            body=item.record.body, signature=item.record.signature, age_ms=min(UINT32_MAX, int(item.age_s * 1000))
        )
        for item in items
    ]


def _decode_items(messages: Iterable[pb.Advertisement]) -> tuple[tuple[Aged, ...], tuple[str, ...]]:
    """Decode the records of a frame. Return the valid ones, and an error message for each of the others."""
    items: list[Aged] = []
    faults: list[str] = []
    for message in messages:
        try:
            items.append(Aged(decode_record(message.body, message.signature), message.age_ms / 1000))
        except WireError as error:
            faults.append(str(error))
    return tuple(items), tuple(faults)


def _encode_ids(ids: Iterable[int]) -> bytes:
    return b"".join(item.to_bytes(ID_BYTES, "big") for item in ids)


def _decode_ids(packed: bytes) -> tuple[int, ...]:
    if len(packed) % ID_BYTES or len(packed) > ID_BYTES * IDS_MAX:
        raise WireError("bad identifiers of records")
    return tuple(int.from_bytes(packed[at : at + ID_BYTES], "big") for at in range(0, len(packed), ID_BYTES))


def _decode_path(target: str, path: Iterable[str]) -> tuple[NodeId, tuple[NodeId, ...]]:
    """Check the target and the path of a frame, and return them as node ids."""
    nodes = tuple(NodeId(node) for node in path)
    if not 1 <= len(nodes) <= PATH_MAX or not all(_NODE_ID.fullmatch(node) for node in (target, *nodes)):
        raise WireError("bad path")
    return NodeId(target), nodes
