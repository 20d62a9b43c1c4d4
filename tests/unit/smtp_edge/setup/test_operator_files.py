"""An edited file keeps its encoding, and each of its lines keeps its line end."""

from pathlib import Path

import pytest

from smtp_edge.setup.operator_files import edit_text


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"", b"new\n"),
        (b"a\r\nb", b"a\r\nb\r\nnew\r\n"),
        (b"a\rb\r", b"a\rb\rnew\r"),
        (b"a\r\n\r\nb\n\na\r\n", b"a\r\n\r\nb\n\na\r\nnew\r\n"),
        (b"# B\xfcro\x0c\n", b"# B\xfcro\x0c\nnew\n"),
        (b"\xef\xbb\xbfa\n", b"\xef\xbb\xbfa\nnew\n"),
        (b"\xfe\xff\0a\0\n", b"\xfe\xff\0a\0\n\0n\0e\0w\0\n"),
    ],
)
def test_a_line_is_added_in_the_form_of_the_file(tmp_path: Path, before: bytes, after: bytes) -> None:
    path = tmp_path / "file"
    path.write_bytes(before)
    edit_text(path, lambda text: text + "new\n", config=path)
    assert path.read_bytes() == after
