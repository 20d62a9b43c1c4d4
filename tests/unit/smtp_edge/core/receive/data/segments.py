"""Generates mail data from the bytes that matter to a parser, and cuts it into segments."""

from hypothesis import strategies as st

PIECES = st.lists(st.sampled_from([b"\r", b"\n", b".", b"\r\n", b"a", b"\x00", b"\r\n.", b"\n."]), max_size=30)


def cut(data: bytes, sizes: list[int]) -> list[bytes]:
    """Cut data into segments of these sizes, and a last segment with the rest."""
    parts = []
    for size in sizes:
        parts.append(data[:size])
        data = data[size:]
    return [*parts, data]
