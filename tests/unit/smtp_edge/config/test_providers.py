"""`provider` fills in what a section leaves out, and `limits` reach the router."""

from pathlib import Path

import pytest

from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.providers import PROVIDERS
from smtp_edge.config.routes import build_exits
from smtp_edge.config.settings import Settings

LOGIN = 'user = "ann"\npassword_file = "password"\n'


def load(folder: Path, keys: str, login: str = LOGIN) -> tuple[Settings, list[str]]:
    path = folder / "node.toml"
    path.write_text(f'[node]\nname = "n"\n[[route]]\nvia = ["a"]\n[[smart_host]]\nname = "a"\n{keys}\n{login}')
    return load_configuration(path, files=False)


@pytest.mark.parametrize(
    ("keys", "address"),
    [
        ('provider = "ses"\nregion = "eu-west-1"', ("email-smtp.eu-west-1.amazonaws.com", 587, "starttls")),
        ('provider = "ses"\nhost = "ses.test"\nport = 2465', ("ses.test", 2465, "implicit")),
        ('provider = "mailgun"\nregion = "eu"\nport = 2525', ("smtp.eu.mailgun.org", 2525, "starttls")),
        ('provider = "sendgrid"\nregion = "eu"', ("smtp.eu.sendgrid.net", 587, "starttls")),
        ('provider = "gmail"\ntls = "implicit"', ("smtp.gmail.com", 465, "implicit")),
        ('provider = "gmail"\nelsewhere = true', ("", 587, "starttls")),
    ],
)
def test_a_preset_fills_in_the_address_and_written_keys_win(tmp_path: Path, keys: str, address: object) -> None:
    (host,) = load(tmp_path, keys)[0].smart_host
    assert (host.host, host.port, host.tls) == address


@pytest.mark.parametrize(
    ("keys", "limits"),
    [
        ("", ["30/minute", "10000 recipients/day"]),
        ("messages_per_minute = 60", ["10000 recipients/day", "60/minute"]),
        ('limits = ["5/second"]', ["5/second"]),
        ("limits = []", []),
    ],
)
def test_the_limits_of_a_preset_are_for_the_whole_cluster(tmp_path: Path, keys: str, limits: list[str]) -> None:
    (hop,) = build_exits(load(tmp_path, f'provider = "m365"\n{keys}')[0])
    assert list(map(str, hop.all_limits)) == limits
    assert (hop.window_max, hop.shared_window, hop.recipients_max) == (3, True, 500)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ('provider = "gmial"', "provider: 'gmial' is not a known provider; did you mean gmail?"),
        ('provider = "ses"', "region: is required"),
        ('provider = "ses"\nregion = "x.test/"', "region: must be a region such as"),
        ('provider = "mailgun"\nregion = "asia"', 'region: must be "us" or "eu"'),
        ('provider = "gmail"\nregion = "eu"', "region: has an effect only with"),
        ('host = "a.test"\nlimits = ["14/s"]', "limits[0]: '14/s' is not a limit"),
        ('host = "a.test"\nlimits = "14/second"', "limits: must be a list"),
    ],
)
def test_a_mistake_is_named_once(tmp_path: Path, keys: str, message: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load(tmp_path, keys)
    assert [message in str(problem) for problem in caught.value.problems] == [True]


def test_a_preset_asks_for_a_login_and_knows_a_fixed_user(tmp_path: Path) -> None:
    assert any("m365 needs a login" in warning for warning in load(tmp_path, 'provider = "m365"', "")[1])
    assert load(tmp_path, 'provider = "sendgrid"', 'password_file = "key"')[0].smart_host[0].user == "apikey"


@pytest.mark.parametrize(
    ("keys", "user", "causes"),
    [
        ('provider = "ses"\nregion = "eu-west-1"', "AKIA1", []),
        ('provider = "ses"\nregion = "eu-west-1"', "inp-1", ["Mail Manager"]),
        ('host = "email-smtp.eu-west-1.amazonaws.com"', "inp-1", ["Mail Manager"]),
        ('provider = "ses"\nhost = "ingress.test"', "inp-1", []),
        ('provider = "ses"\nregion = "eu-central-2"', "AKIA1", ["no SMTP server"]),
        ('host = "Email-SMTP.EU-central-2.amazonaws.com"', "AKIA1", ["no SMTP server"]),
        ('provider = "ses"\nregion = "eu-central-2"\nhost = "ingress.test"', "inp-1", []),
    ],
)
def test_a_login_that_cannot_work_at_ses_is_named(tmp_path: Path, keys: str, user: str, causes: list[str]) -> None:
    warnings = "\n".join(load(tmp_path, keys, LOGIN.replace("ann", user))[1])
    assert [cause for cause in ("Mail Manager", "no SMTP server") if cause in warnings] == causes


def test_the_manual_has_every_preset() -> None:
    page = (Path(__file__).parents[4] / "docs" / "providers.md").read_text("utf-8")
    for name, provider in PROVIDERS.items():
        row = next((line for line in page.splitlines() if line.startswith(f"| `{name}` |")), "")
        assert row, f"the table of presets in docs/providers.md has no row for `{name}`"
        assert all(text in row for text in (provider.host.format(region="REGION"), *provider.limits))


@pytest.mark.parametrize(
    ("keys", "counts_recipients"),
    [
        ('provider = "ses"\nregion = "eu-west-1"', True),
        ('host = "email-smtp.eu-west-1.amazonaws.com"', True),
        ('provider = "gmail"', False),
    ],
)
def test_the_router_is_told_that_ses_counts_recipients(tmp_path: Path, keys: str, counts_recipients: bool) -> None:
    (exit_hop,) = build_exits(load(tmp_path, keys)[0])
    assert exit_hop.counts_recipients == counts_recipients


@pytest.mark.parametrize(
    ("keys", "more", "warning"),
    [
        ('host = "SMTP.Gmail.com."', "", 'add provider = "gmail" to keep to its limits (2000/day, '),
        ('host = "smtp.eu.mailgun.org"', "", 'add provider = "mailgun"'),
        ('host = "smtp.mailgun.org"\nsize_bytes_max = 20000000', "", ""),
        ('host = "smtp.sendgrid.net"', "", "set dsn.author"),
        ('host = "smtp.sendgrid.net"', '[dsn]\nauthor = "app@example.org"', ""),
        ('provider = "m365"', '[dsn]\nauthor = "app@example.org"', "refuses passwords"),
        ('provider = "ses"\nregion = "eu-west-1"', "", "set dsn.author"),
        ('provider = "ses"\nregion = "eu-west-1"', '[dsn]\nauthor = "app@example.org"', ""),
    ],
)
def test_a_host_that_does_not_suit_its_provider_gets_a_warning(tmp_path, keys, more, warning):
    warnings = load(tmp_path, f'{keys}\ntls = "starttls"', LOGIN + more)[1]
    assert [warning in text for text in warnings if text.startswith("smart host")] == ([True] if warning else [])
