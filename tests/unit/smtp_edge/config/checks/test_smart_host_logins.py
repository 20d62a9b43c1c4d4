"""The checks of a smart host's keys for logins, client certificates and MX lookups."""

from pathlib import Path

import pytest

from smtp_edge.config.load import ConfigurationError, load_configuration

PASSWORD = 'user = "sue"\npassword_file = "p"\n'


def load(folder: Path, keys: str) -> list[str]:
    """Load a configuration with one smart host that has these keys, and return the warnings."""
    text = f'[node]\nname = "n"\n[[route]]\nvia = ["a"]\n[[smart_host]]\nname = "a"\nhost = "192.0.2.1"\n{keys}\n'
    (folder / "node.toml").write_text(text)
    return list(load_configuration(folder / "node.toml", files=False)[1])


@pytest.mark.parametrize(
    ("keys", "mistake"),
    [
        (f'{PASSWORD}auth_mechanisms = ["NTLM"]', "'NTLM' is not supported; use one of PLAIN"),
        (f'{PASSWORD}auth_mechanisms = ["xoauth2"]', "auth_mechanisms: XOAUTH2 needs oauth"),
        ("mx_lookup = true", "mx_lookup: needs a domain name"),
        ('key = "k"', "certificate: is required with key"),
        ('certificate = "c"\ntls = "none"', "certificate: has no effect"),
        ("tls_version_min = 1.0", "tls_version_min: must be one of '1.0'"),
        ("password_without_tls = true", "password_without_tls: needs password_file"),
    ],
)
def test_a_mistake_is_named(tmp_path: Path, keys: str, mistake: str) -> None:
    with pytest.raises(ConfigurationError, match=mistake):
        load(tmp_path, keys)


def test_a_password_without_tls_is_allowed_with_a_warning(tmp_path: Path) -> None:
    warnings = load(tmp_path, f'{PASSWORD}tls = "none"\npassword_without_tls = true\nauth_mechanisms = ["login"]')
    assert "smart host a: with password_without_tls, anyone on the network can read the password" in warnings
