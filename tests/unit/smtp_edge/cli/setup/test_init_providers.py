"""`init` writes the presets that it is given, and suggests those that it is not."""

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli
from smtp_edge.config.load import load_configuration
from smtp_edge.config.providers import PROVIDERS


def init(folder, options, typed=""):
    return CliRunner().invoke(cli, ["init", str(folder / "mx1"), *options.split()], input=typed)


def test_providers_are_used_in_their_order_and_each_gets_only_its_own_login(tmp_path, monkeypatch):
    monkeypatch.setenv("SMTPMESH_SMART_HOST_PASSWORD", "one")
    options = "--provider SES:eu-west-1 --provider sendgrid:eu --provider ses:us-east-1 --bounces-from a@example.org"
    result = init(tmp_path, options, "ann \ntwo\nbob\nthree\n")
    assert "The preset ses brings these limits: 50 recipients a message, 40 MB a message." in result.output
    settings, warnings = load_configuration(tmp_path / "mx1/node.toml")
    assert [(it.name, it.host, it.cost, it.user, it.password_file.read_text()) for it in settings.smart_host] == [
        ("ses", "email-smtp.eu-west-1.amazonaws.com", 0, "ann", "one\n"),
        ("sendgrid", "smtp.eu.sendgrid.net", 10, "apikey", "two\n"),
        ("ses-3", "email-smtp.us-east-1.amazonaws.com", 20, "bob", "three\n"),
    ]
    assert warnings == []


@pytest.mark.parametrize("name", sorted(PROVIDERS.keys() - {"ses"}))
def test_every_preset_gives_a_file_that_loads(tmp_path, name):
    init(tmp_path, f"--provider {name}", "ann\nsecret\n")
    assert load_configuration(tmp_path / "mx1/node.toml")[0].smart_host[0].provider == name


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--provider ses", "as in ses:eu-west-1"),
        ("--provider sendgird", "did you mean sendgrid?"),
        ("--provider mailgun:asia", "mailgun:us or mailgun:eu"),
        ("--provider sendgrid --smart-host a.example", "either --provider or --smart-host"),
        ("--provider gmail --provider brevo --smart-host-user ann", "needs it: gmail, brevo"),
        ("--provider sendgrid --bounces-from nobody", "needs one address"),
        ("--provider sendgrid --notify hooks.test/hush", "--notify takes one address"),
        ("--notify ops@example.org", "--notify needs --provider"),
    ],
)
def test_a_mistake_is_explained_and_nothing_is_written(tmp_path, options, advice):
    assert advice in init(tmp_path, options).stderr
    assert not (tmp_path / "mx1").exists()


def test_the_preset_of_a_known_host_is_only_suggested(tmp_path):
    assert 'add provider = "m365"' in init(tmp_path, "--smart-host smtp.office365.com").output
    assert load_configuration(tmp_path / "mx1/node.toml")[0].smart_host[0].limits == ()


def test_with_a_spare_campaigns_are_patient_and_counts_cover_two_months(tmp_path):
    init(tmp_path, "--shared --provider resend --provider sendgrid", "one\ntwo\n")
    settings, _ = load_configuration(tmp_path / "mx1/node.toml")
    bulk, default = settings.route
    assert (bulk.name, bulk.priority, bulk.overflow_after_s, bulk.via) == ("bulk", "low", 3600, default.via)
    assert bulk.headers == ("list-unsubscribe: *", "precedence: bulk")
    assert settings.queue.report_s == 62 * 86400


def test_one_provider_gets_one_route(tmp_path):
    init(tmp_path, "--provider sendgrid", "key\n")
    assert [route.name for route in load_configuration(tmp_path / "mx1/node.toml")[0].route] == ["default"]


def test_notify_writes_the_mailbox_and_keeps_the_urls_secret(tmp_path):
    (tmp_path / "urls").write_text("json://b.test/hush\r\n", "utf-8-sig")
    targets = f"--notify ops@example.org --notify json://me@a.test/hush --notify {tmp_path}/urls"
    result = init(tmp_path, f"--shared --provider sendgrid {targets}", "key\n")
    notify = load_configuration(tmp_path / "mx1/node.toml")[0].notify
    assert notify.to == "ops@example.org"
    assert notify.urls_file.read_text() == "json://me@a.test/hush\njson://b.test/hush\n"
    assert notify.urls_file.stat().st_mode & 0o077 == 0
    assert "hush" not in result.output + (tmp_path / "mx1/cluster.toml").read_text()


@pytest.mark.parametrize(("name", "warns"), [("sendgrid", True), ("gmail-relay", True), ("gmail", False)])
def test_a_provider_that_verifies_senders_needs_an_author_for_bounces(tmp_path, name, warns):
    assert ("dsn.author" in init(tmp_path, f"--provider {name}", "ann\nsecret\n").output) == warns


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--smart-host smtp.a.example:587 --smart-host-user ann", ["smart host smtp.a.example"]),
        ("--smart-host smtp.a.example --notify ops@example.org", ["notify.to"]),
        ("--smart-host smtp.a.example", []),
        ("--smart-host smtp.a.example --smart-host-user ann --notify ops@example.org --bounces-from a@example.org", []),
    ],
)
def test_a_login_or_notices_by_mail_need_an_author(tmp_path, options, said):
    at_init = init(tmp_path, options, "secret\n").output
    warnings = [text for text in load_configuration(tmp_path / "mx1/node.toml")[1] if "dsn.author" in text]
    assert [text.partition(":")[0] for text in warnings] == said
    assert all(text in at_init for text in warnings)


def test_blanks_that_are_pasted_with_a_password_are_left_out_with_a_word(tmp_path):
    assert "blanks around the password" in init(tmp_path, "--provider sendgrid", " \n\N{NO-BREAK SPACE} a key\n").output
    assert (tmp_path / "mx1/sendgrid.password").read_text() == "a key\n"
