"""Any held post can be shown to the owners."""

from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.features.builtin_sinks.lists.held_copy import read_held_copy

PIECES = [
    b"\r\n",
    b"\r\n\r\n",
    b"\r\n--b\r\n",
    b"Subject: ",
    "From: zoë@x.test\r\n".encode(),
    b"Content-Type: multipart/mixed; boundary=b\r\n",
    b"Content-Type: multipart/signed; boundary=b\r\n",
    b"Content-Type: text/html; charset=unknown\r\n",
    b"Content-Transfer-Encoding: base64\r\n",
    b"x" * 1200,
    b"\xff\0",
]


@given(st.lists(st.sampled_from(PIECES) | st.binary(max_size=5), min_size=4))
def test_every_host_can_take_the_preview_of_a_damaged_post(tmp_path_factory, pieces):
    path = tmp_path_factory.getbasetemp() / "held-post"
    path.write_bytes(b"".join(pieces))
    content = read_held_copy(path).content
    assert content.isascii()
    assert b"\0" not in content
    assert max(map(len, content.split(b"\r\n"))) <= 998
