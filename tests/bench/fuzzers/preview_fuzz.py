"""Coverage-guided fuzzing of the preview that the console and `queue cat --text` show of a message.

    python3 deploy/run.py bench preview_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench preview_fuzz --replay FILE

An input is a message. tests/bench/lab/fuzzing.py describes a run.
"""

from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

SEED = (
    b"Subject: =?utf-8?q?a=1B?=\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n"
    b"--b\r\nContent-Type: text/plain; charset=utf-7\r\nContent-Transfer-Encoding: base64\r\n\r\nG1sySg==\r\n"
    b"--b\r\nContent-Disposition: attachment; filename*=utf-8''a%1B\r\n\r\nx\r\n--b--\r\n"
)


def one_input(data: bytes) -> None:
    """Check that any bytes give text that can be encoded, and that cannot control a terminal."""
    from smtp_edge.sinks.message.preview import build_preview

    preview = build_preview([data])
    shown = "".join([preview.header, preview.author, preview.subject, preview.text, *preview.attachments])
    assert set(shown.encode().decode()).isdisjoint("\x1b\x9b\r")


def seeds(folder: Path) -> int:
    """Write the first inputs into a folder, and return their number."""
    (folder / "message").write_bytes(SEED)
    return 1


TARGET = Target(
    name="preview_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.sinks.message", "smtp_edge.base.smtp"),
    modules=("smtp_edge.sinks.message.preview",),
    bytes_max=2000,
    holds="every message gets a preview without control characters",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
