"""Coverage-guided fuzzing of the frames between relays.

    python3 deploy/run.py bench stream_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench stream_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

NODE = "ab" * 16


def one_input(data: bytes) -> None:
    """What is to hold for any bytes."""
    from smtp_edge.base.smtp.peer_extension import build_parameters, parse_transfer
    from smtp_edge.base.smtp.peer_stream import LENGTH_BYTES, FrameFault, build_frame, parse_frame, split_frames
    from smtp_edge.core.receive.session.command_parser import parse_path_argument, take_rcpt_parameters

    try:
        frames, _ = split_frames(data)
    except FrameFault:
        return
    for envelope, transfer, text in filter(None, map(parse_frame, frames)):
        assert parse_frame(build_frame(envelope, transfer, text)[LENGTH_BYTES:]) == (envelope, transfer, text)
        words = " ".join(build_parameters(transfer))
        path = parse_path_argument(f"FROM:<{envelope.sender}> {words}", "FROM", null_allowed=True)
        assert (path.address, parse_transfer(path.parameters)) == (envelope.sender, transfer)
        for item in envelope.recipients:
            orcpt = f" ORCPT={item.orcpt}" if item.orcpt else ""
            path = parse_path_argument(f"TO:<{item.address}>{orcpt}", "TO", null_allowed=False)
            assert (path.address, take_rcpt_parameters(path.parameters)[1]) == (item.address, item.orcpt)


def seeds(folder: Path) -> int:
    """A plain message, and one with every parameter."""
    from smtp_edge.base.smtp.peer_stream import build_frame
    from smtp_edge.envelope import BodyType, Envelope, Notify, Recipient, Transfer

    transfer = Transfer(f"{NODE}/Q1/0", (NODE,), 3, 1, 60, True)
    rich = Recipient("o'neil@mail.example.org", "rfc822;a+2Bb@c", Notify.SUCCESS)
    envelopes = [
        Envelope("", (Recipient("a@b"),)),
        Envelope("s@t", (rich,), BodyType.EIGHT_BIT_MIME, envid="E", ret="FULL"),
    ]
    for number, envelope in enumerate(envelopes):
        (folder / f"frame-{number}").write_bytes(build_frame(envelope, transfer, b"a: b\r\n\r\nc\r\n"))
    return len(envelopes)


TARGET = Target(
    name="stream_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.base.smtp", "smtp_edge.core.receive"),
    modules=("smtp_edge.base.smtp.peer_stream", "smtp_edge.core.receive.session.command_parser"),
    bytes_max=2000,
    holds="no bug, and no frame is accepted whose envelope the parser of commands would refuse or change",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
