"""Coverage-guided fuzzing of the reader of returned canaries, and of the report that relays gossip.

    python3 deploy/run.py bench canary_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench canary_fuzz --replay FILE

Each input is read both as a message and as a report. tests/bench/lab/fuzzing.py describes a run.
"""

from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

PARTS = (
    b"Subject: =?utf-8?b?Y2FuYXJ5?=\r\nContent-Type: multipart/mixed; boundary*0*=utf-8''x\r\n\r\n"
    b"--x\r\nContent-Transfer-Encoding: base64\r\n\r\nY2FuYXJ5\r\n--x\r\nContent-Type: message/rfc822\r\n\r\n"
)


def one_input(data: bytes) -> None:
    """Check that no message raises or forges a canary, and that any report can be merged and judged."""
    from smtp_edge.config.sections.canary import CanarySettings
    from smtp_edge.features.canary.findings import judge_canaries
    from smtp_edge.features.canary.message import find_sighting
    from smtp_edge.features.canary.record import Canary, parse_report

    sighting = find_sighting(data, ["c@example.org"])
    token = sighting.token if sighting is not None else None
    assert token is None or token.canary == Canary(7, 1000) or token.find_host(["a"], ["key"]) is None
    try:
        report = parse_report(data)
    except ValueError:
        return
    assert parse_report(report.encode()) == report
    list(judge_canaries({name: it.merge(it) for name, it in report.hosts.items()}, CanarySettings(), 0))


def seeds(folder: Path) -> int:
    """Write the first inputs into a folder, and return their number."""
    from smtp_edge.features.canary.message import build_canary
    from smtp_edge.features.canary.record import Canary

    canary = build_canary("a", Canary(7, 1000), "key", "c@example.org", "c@example.org")
    report = b'[{"a":[[9,5],[1,2],[[2,5],70,"r",false],8,1,[9,[2,5],0,{"r":3}]]},"key",["a"],true]'
    inputs = (canary, PARTS + canary, report)
    for number, content in enumerate(inputs):
        (folder / f"canary-{number}").write_bytes(content)
    return len(inputs)


TARGET = Target(
    name="canary_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.features.canary", "smtp_edge.base.smtp", "email"),
    modules=("smtp_edge.features.canary.message", "smtp_edge.features.canary.findings"),
    bytes_max=3000,
    holds="no message forges a canary, and every report is refused or can be judged",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
