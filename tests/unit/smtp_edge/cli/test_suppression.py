"""The files that `smtpmesh suppression` reads."""

import pytest

from smtp_edge.cli.mail.suppression import parse_addresses


@pytest.mark.parametrize(
    "text",
    [
        "a@x.example\r\n\r\n# old\r\nb@x.example # moved\r\n",
        'created,email,reason\n1700000000,"a@x.example","550 <c@x.example>, unknown"\n1700000001,b@x.example,\n',
        "a@x.example;Ann\nBob\tb@x.example\n",
    ],
)
def test_each_line_gives_its_first_address(text):
    assert parse_addresses(text) == ["a@x.example", "b@x.example"]


def test_only_the_title_may_lack_an_address():
    with pytest.raises(ValueError, match="line 4 has no address"):
        parse_addresses("email\n\na@x.example\nb.x.example\n")
