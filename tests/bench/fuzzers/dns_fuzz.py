"""Coverage-guided fuzzing of the reader of DNS responses, with dnspython's message objects as the reference.

    python3 deploy/run.py bench dns_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench dns_fuzz --replay FILE

tests/bench/lab/fuzzing.py describes the run and its findings.
"""

from __future__ import annotations

from pathlib import Path

from tests.bench.lab.fuzzing import Target, main


def one_input(data: bytes) -> None:
    """Check that an input is refused, or read as dnspython reads it."""
    from tests.unit.smtp_edge.base.dns.oracle import compare

    compare(data)


def seeds(folder: Path) -> int:
    """Write the first inputs, and return their number."""
    from tests.unit.smtp_edge.base.dns.oracle import SOA, build

    inputs = [
        build(["a.test. 60 IN CNAME b.test.", "b.test. 30 IN MX 10 mx.test."]),
        build(["a.test. 60 IN A 192.0.2.1", "a.test. 60 IN A 192.0.2.2"], kind="A"),
        build(['a.test. 60 IN TXT "v=STSv1;" "id=1"'], kind="TXT", flags="QR RA AD"),
        build(["a.test. 60 IN TLSA 3 1 1 " + "ab" * 32], kind="TLSA"),
        build([], [SOA], code="NXDOMAIN"),
        build([], ["test. 60 IN NS ns.test."], flags="QR"),
    ]
    for number, content in enumerate(inputs):
        (folder / f"response-{number}").write_bytes(content)
    return len(inputs)


TARGET = Target(
    name="dns_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.base.dns", "dns"),
    modules=("smtp_edge.base.dns.reading",),
    bytes_max=1232,
    holds="every input is refused, or read as dnspython reads it, without another exception and in time",
    input_s_max=2,
)

if __name__ == "__main__":
    main(TARGET, __doc__)
