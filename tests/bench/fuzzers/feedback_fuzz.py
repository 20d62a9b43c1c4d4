"""Coverage-guided fuzzing of the readers of providers' requests, and of bounces and complaints by mail.

    python3 deploy/run.py bench feedback_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench feedback_fuzz --replay FILE

Each input is read as a request of every format, and as a message. tests/bench/lab/fuzzing.py describes the run and its
findings.
"""

import contextlib
import json
from pathlib import Path

from tests.bench.fuzzers.conversion_fuzz import WORDS, stretch
from tests.bench.lab.fuzzing import Target, main
from tests.support.parts import samples


def one_input(data: bytes) -> None:
    """Check that an input is refused, or gives reports that can be stored and whose words can be read."""
    import msgspec

    from smtp_edge.base.replies.failures import WORDS_CHARACTERS_MAX, read_failure
    from smtp_edge.base.smtp.report_mail import parse_report_mail
    from smtp_edge.features.feedback.formats import READERS, FormatError, parse_json, read_reports
    from smtp_edge.features.feedback.report import FeedbackReport, list_mailed_reports

    content = stretch(data)
    reports = list(list_mailed_reports(parse_report_mail(content)))
    for kind in READERS:
        with contextlib.suppress(FormatError):
            reports += read_reports(kind, "provider", parse_json(content))
    for report in reports:
        assert msgspec.json.decode(msgspec.json.encode(report), type=FeedbackReport) == report
        assert len(report.words) <= WORDS_CHARACTERS_MAX
        assert report.words.isprintable()
        read_failure(report.words, report.recipient)


def seeds(folder: Path) -> int:
    """Write the first inputs, and return their number."""
    requests = [*samples.REQUESTS.values(), samples.ses_event(status="5.1.1"), samples.ses_complaint()]
    inputs = [json.dumps(request).encode() for request in requests]
    inputs += [samples.bounce_mail(), samples.bounce_mail(samples.BLOCKED, kind="global-delivery-status")]
    inputs.append(samples.report_mail("feedback-report", "Feedback-Type: abuse"))
    for number, content in enumerate(inputs):
        (folder / f"report-{number}").write_bytes(content)
    return len(inputs)


TARGET = Target(
    name="feedback_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.features.feedback", "smtp_edge.base.smtp", "smtp_edge.base.replies"),
    modules=("smtp_edge.features.feedback.formats",),
    bytes_max=4000,
    holds="every input is refused, or gives reports that can be stored and read, without an exception and in time",
    words=(*WORDS, "\\x{", "rfc822;", "said: ", "5.1.1", "\\u0000", "\\ud800"),
    input_s_max=2,
)

if __name__ == "__main__":
    main(TARGET, __doc__)
