"""The CPU time of `pcre:` tables of several shapes for the header of one message, beside Postfix's `postmap -q`.

    python3 deploy/run.py bench pattern_tables [--rules 500 5000] [--messages 200]

Each message has other words, which the rules share. The time includes that of building RE2's states, and leaves out
that of reading the table. It needs postfix and postfix-pcre. It fails if a row needs over half of Postfix's time.
"""

import argparse
import os
import random
import resource
import string
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from smtp_edge.base.tables.regexp import RegexpRules

RATIO_MAX = 0.5
SHAPES = {
    "words in one field": "/^Subject:.*{0} {1}/ REJECT",
    "words anywhere": r"/\b{0}\b.*\b{1}x\b/ REJECT",
    "alternatives": r"/^(From|Reply-To):.*@({0}|{1})\.(com|net)>?$/ REJECT",
    "words to choose": "/^Subject:.*({0}|{1}x)[0-9]/ REJECT",
    "counted gaps": r"/^Subject:.{{0,60}}{0}.{{1,20}}{1}[0-9]{{2,4}}/ REJECT",
    "look-ahead": r"/^(?!X-Trusted)[\w-]+:\s*(?:re:\s*)?{0}(?=\s){1}/ REJECT",
    "back references": r"/name=(['\x22]?).*{0}\.exe\1$/ REJECT",
    "blanks and comments": r"/^Subject: \s+ {0} \s+ {1} \d # a comment/x REJECT",
    "beyond ASCII": "/^Subject:.*{0}ü[^ -~]+{1}/ REJECT",
    "blocks": "if /^X-{0}-{1}:/\n!/yes/ REJECT\nendif",
}


def draw_header(rng: random.Random, words: list[str]) -> list[str]:
    def text(count: int) -> str:
        return " ".join(rng.choices(words, k=count))

    return [
        f"Received: from {text(1)} ({text(1)}.example.org [192.0.2.{rng.randrange(256)}]) by mx1 with ESMTP",
        f"DKIM-Signature: v=1; d=example.org; b={rng.randbytes(172).hex()}",
        f"From: {text(2)} <{text(1)}@example.org>",
        f"To: {text(1)}@example.net",
        f"Subject: {text(7)}",
        f"Message-ID: <{rng.randbytes(16).hex()}@example.org>",
        'Content-Type: text/plain; charset="utf-8"',
        *(f"X-Field-{number}: {text(4)}" for number in range(8)),
    ]


def measure_own_ms(text: str, headers: list[list[str]]) -> float:
    rules = RegexpRules(text, "pcre")
    began = time.process_time()
    for header in headers:
        rules.get_each(header, 60)
    return (time.process_time() - began) * 1000 / len(headers)


def measure_postfix_ms(text: str, headers: list[list[str]]) -> float:
    def run_s(keys: str) -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        command = ["postmap", "-c", folder, "-q", "-", f"pcre:{folder}/table"]
        done = subprocess.run(command, input=keys, text=True, capture_output=True, check=False)
        assert not done.stderr, done.stderr
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "table").write_text(text, "utf-8")
        Path(folder, "main.cf").write_text("compatibility_level = 3.6\n")
        os.utime(Path(folder, "main.cf"), (0, 0))  # Postfix waits for a file that has just been written
        used_s = run_s("".join(f"{field}\n" for header in headers for field in header)) - run_s("a\n")
    return used_s * 1000 / len(headers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rules", type=int, nargs="+", default=[500, 5000])
    parser.add_argument("--messages", type=int, default=200)
    arguments = parser.parse_args()
    rng = random.Random(1)
    words = ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(4, 9))) for _ in range(20_000)]
    headers = [draw_header(rng, words) for _ in range(arguments.messages)]
    ratios = []
    print(f"{'shape':20} {'rules':>6} {'ms':>7} {'Postfix':>8} {'ratio':>6}")
    for shape, rule in SHAPES.items():
        for count in arguments.rules:
            text = "".join(rule.format(*rng.sample(words, 2)) + "\n" for _ in range(count))
            own_ms = measure_own_ms(text, headers)
            postfix_ms = measure_postfix_ms(text, headers)
            ratios.append(own_ms / postfix_ms)
            print(f"{shape:20} {count:6} {own_ms:7.2f} {postfix_ms:8.2f} {ratios[-1]:6.2f}", flush=True)
    sys.exit(max(ratios) > RATIO_MAX)


if __name__ == "__main__":
    main()
