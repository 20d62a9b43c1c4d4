"""Mistakes in `[canary]` are named when the configuration is loaded."""

import pytest

from smtp_edge.config.load import ConfigurationError, load_configuration

START = '[node]\nname = "a"\n[[smart_host]]\nname = "p"\nhost = "p.test"\n[[route]]\nvia = ["p"]\n[canary]\n'
BOTH = 'to = "c@example.org"\nfrom = "c@example.org"\n'


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ('to = "c@example.org"', "canary.from: is required"),
        ("interval_s = 60", "canary.to: is required"),
        ('to = "Ann <c@example.org>"', "is not a plain address"),
        ('to = "c@example.org\\r\\nBcc: x@example.org"', "is not a plain address"),
        (BOTH + 'user = "c"', "needs canary.imap"),
        (BOTH + 'imap = "imaps://mail.example.org"', "needs either canary.password_file or canary.oauth"),
        (BOTH + 'imap = "imaps://mail.example.org"\noauth = "m"', "no [[oauth]] is named 'm'"),
        (BOTH + 'imap = "mail.example.org"', "write imaps://HOST"),
        (BOTH + 'imap = "imaps://c:hunter2@mail.example.org"', "without a user"),
    ],
)
def test_a_mistake_is_named(tmp_path, keys, message):
    (tmp_path / "node.toml").write_text(START + keys)
    with pytest.raises(ConfigurationError) as caught:
        load_configuration(tmp_path / "node.toml", files=False)
    assert message in str(caught.value)
    assert "hunter2" not in str(caught.value)
