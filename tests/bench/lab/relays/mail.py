"""Builds the mail that benchmarks send. Each function takes the size of the body, and ends lines with LF."""

import base64
import json
import quopri
import random

HEADER = "From: sender@example.org\nTo: reader@example.net\nSubject: invoice\nDate: Mon, 2 Mar 2026 09:15:04 +0000\n\n"
DRAFT = {"from": "sender@example.org", "to": ["reader@example.net"], "subject": "invoice"}
"""The header as the keys of a JSON request."""
LINE = "A line of the invoice, with its amount and with some more words.\n"
ATTACHMENT = """\
MIME-Version: 1.0
Content-Type: multipart/mixed; boundary=part

--part
Content-Type: text/plain; charset=utf-8
Content-Transfer-Encoding: 8bit

The invoice over 120.00 \N{EURO SIGN} is attached.
--part
Content-Type: application/pdf
Content-Transfer-Encoding: base64

{file}--part--
"""
HTML_FIELDS = "MIME-Version: 1.0\nContent-Type: text/html; charset=utf-8\nContent-Transfer-Encoding: 8bit\n"
HTML_ROW = """\
      <tr>
        <td class="item" align="left" style="padding: 8px 16px; font-family: Helvetica, Arial; color: #333333;">
          <a href="https://shop.example.org/items/{number:05}?from=invoice">Café crème, 500 g</a>
          <p>Roasted in the week of your order. Keep the beans in a dry place, and grind them just before use.</p>
        </td>
        <td class="price" align="right" style="padding: 8px 16px; white-space: nowrap;">12.50 \N{EURO SIGN}</td>
      </tr>
"""


def build_text(size_bytes: int) -> str:
    """Return a message of ASCII text in short lines, which needs no conversion."""
    return HEADER + LINE * (size_bytes // len(LINE))


def build_attachment(size_bytes: int) -> str:
    """Return a message with a short text in UTF-8 and a file in base64."""
    file = base64.encodebytes(random.Random(1).randbytes(size_bytes * 57 // 77)).decode()
    return HEADER.removesuffix("\n") + ATTACHMENT.format(file=file)


def build_html(size_bytes: int) -> str:
    """Return a message of indented HTML in UTF-8, as a template writes it."""
    return HTML_FIELDS + HEADER + _build_table(HTML_ROW, size_bytes)


def build_encoded_html(size_bytes: int) -> str:
    """Return the message of `build_html` in quoted-printable, as most mail libraries send it."""
    body = quopri.encodestring(_build_table(HTML_ROW, size_bytes).encode()).decode()
    return HTML_FIELDS.replace("8bit", "quoted-printable") + HEADER + body


def build_long_line(size_bytes: int) -> str:
    """Return a message whose HTML is one line, as a minifier writes it."""
    row = "".join(map(str.strip, HTML_ROW.splitlines()))
    return HTML_FIELDS + HEADER + _build_table(row, size_bytes)


def build_json(size_bytes: int) -> str:
    """Return the message of `build_html` as a request for an HTTP listener."""
    return json.dumps({**DRAFT, "html": _build_table(HTML_ROW, size_bytes)})


def build_json_text(size_bytes: int) -> str:
    """Return the message of `build_text` as a request for an HTTP listener."""
    return json.dumps({**DRAFT, "text": LINE * (size_bytes // len(LINE))})


def build_json_attachment(size_bytes: int) -> str:
    """Return a request for an HTTP listener with a short text and a file."""
    content = base64.b64encode(random.Random(1).randbytes(size_bytes * 3 // 4)).decode()
    file = {"name": "invoice.pdf", "type": "application/pdf", "content": content}
    return json.dumps({**DRAFT, "text": LINE, "attachments": [file]})


def _build_table(row: str, size_bytes: int) -> str:
    count = size_bytes // len(row.format(number=0).encode())
    rows = "".join(row.format(number=number) for number in range(count))
    return f"<html><body><table>{rows}</table></body></html>\n"
