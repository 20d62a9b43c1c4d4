"""The configuration of exits by HTTP API, and the files with keys for SES."""

from pathlib import Path

import pytest

from smtp_edge.config.load import ConfigurationError
from smtp_edge.config.providers import API_PRESETS, PROVIDERS, ApiPreset
from smtp_edge.config.routes import find_accounts
from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.config.values.section import list_keys
from smtp_edge.features.provider_apis.aws_keys import read_keys
from smtp_edge.features.provider_apis.provider import Credentials
from smtp_edge.setup.preflight import _check_smart_host
from tests.unit.smtp_edge.features.provider_apis.exits import load

START = '[[oauth]]\nname = "o"\ncommand = ["true"]\n[[smart_host]]\nname = "api"\n'
SES = 'protocol = "ses"\nregion = "eu-west-1"\naws_credentials_file = "k"\n'
MAILGUN = 'protocol = "mailgun"\ndomain = "mg.example.org"\npassword_file = "k"\n'
GRAPH = 'protocol = "graph"\nuser = "a@example.org"\noauth = "o"\n'
KEYS = "[default]\naws_access_key_id = AKID\naws_secret_access_key = a/b+c=\n"


@pytest.mark.parametrize(
    ("keys", "host", "recipients_max"),
    [
        (SES, "email.eu-west-1.amazonaws.com", 50),
        (MAILGUN, "api.mailgun.net", 1000),
        (MAILGUN + 'region = "eu"\nrecipients_max = 7', "api.eu.mailgun.net", 7),
        (GRAPH, "graph.microsoft.com", 500),
        (GRAPH.replace("graph", "gmail"), "gmail.googleapis.com", 500),
    ],
)
def test_the_protocol_fills_in_the_address_and_limits(
    tmp_path: Path, keys: str, host: str, recipients_max: int
) -> None:
    settings = load(tmp_path, START + keys)
    (found,) = settings.smart_host
    assert (found.url, found.host, found.port, found.tls) == (f"https://{host}", host, 443, "implicit")
    assert found.recipients_max == recipients_max
    assert find_accounts(settings) == {"api"}  # strangers must not be able to choose it by their sender address


@pytest.mark.parametrize("protocol", API_PRESETS)
def test_a_preset_names_only_keys_and_providers_that_exist(protocol: str) -> None:
    preset = API_PRESETS[protocol]
    assert {*preset.required, *preset.optional, *preset.keys} <= list_keys(SmartHostSettings).keys()
    assert preset.provider in ("", *PROVIDERS)


def test_an_api_needs_no_preset_of_an_smtp_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    preset = ApiPreset("https://a.example", required={"password_file": "the key"}, regions={"nl": "https://nl.example"})
    monkeypatch.setitem(API_PRESETS, "mailgun", preset)
    (host,) = load(tmp_path, START + 'protocol = "mailgun"\npassword_file = "k"\nregion = "nl"').smart_host
    assert (host.url, host.limits, host.size_bytes_max) == ("https://nl.example", (), 0)


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ('protocol = "ses"\naws_credentials = "environment"', "region: is required"),
        (SES.replace("eu-west-1", "eu/x"), "region: must be a region"),
        ('protocol = "ses"\nregion = "eu-west-1"', "aws_credentials_file: is required"),
        (SES + 'aws_credentials = "environment"', "aws_credentials_file: has no effect"),
        (SES + 'user = "AKID"', "user: has no effect"),
        (SES + 'host = "a.example"', "host: has no effect"),
        (SES + 'other_recipients = "hide"', "other_recipients: has no effect"),
        (SES + 'provider = "gmail"', "provider: cannot be combined"),
        (SES + 'url = "http://a.example"', "url: must begin with https://"),
        (SES + 'url = "https://u:p@a.example"', "url: must be like"),
        (SES + 'url = "https://a.example:99999"', "is not a URL"),
        (SES + 'url = "https://[::1"', "is not a URL"),
        (MAILGUN.replace("mg.example.org", "../x"), "domain: must be a domain"),
        (MAILGUN + 'region = "asia"', 'region: must be "us" or "eu"'),
        ('protocol = "graph"\noauth = "o"', "user: is required"),
        ('host = "a.example"\nurl = "https://a.example"', "url: has an effect only"),
    ],
)
def test_a_wrong_section_gets_one_message_that_names_the_key(tmp_path: Path, keys: str, problem: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load(tmp_path, START + keys)
    assert [problem in str(found) for found in caught.value.problems] == [True], caught.value


@pytest.mark.parametrize(
    "saved",
    [
        KEYS.encode("utf-8-sig"),
        KEYS.replace("\n", " \r\n").encode("utf-16"),
        b"# keys\nexport AWS_ACCESS_KEY_ID='AKID'\nAWS_SECRET_ACCESS_KEY=\"a/b+c=\"",
    ],
)
def test_keys_are_read_however_the_file_was_saved(tmp_path: Path, saved: bytes) -> None:
    (tmp_path / "k").write_bytes(saved)
    assert read_keys(tmp_path / "k") == Credentials("a/b+c=", "AKID")


@pytest.mark.parametrize(
    ("text", "cause"),
    [("secret", "does not set AWS_ACCESS_KEY_ID"), (KEYS * 2, "several profiles"), (KEYS.replace("/", " "), "a blank")],
)
def test_a_wrong_file_of_keys_is_explained(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / "k").write_text(text)
    (problem,) = _check_smart_host("smart_host[0]", load(tmp_path, START + SES).smart_host[0])
    assert problem.key == "smart_host[0].aws_credentials_file"
    assert cause in str(problem)
