"""What the import makes of configurations. `test_postfix_import.py` compares results with a real Postfix."""

import contextlib
import re
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from smtp_edge.config.files.environment import expand_environment
from smtp_edge.tools.postfix_import.reading.defaults import DEFAULTS, STANDARD_SERVICES
from smtp_edge.tools.postfix_import.reading.machine import Machine, read_copies
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, parse_main, parse_master
from smtp_edge.tools.postfix_import.report import Outcome
from smtp_edge.tools.postfix_import.translate import translate

BASE = """\
compatibility_level = 3.6
myhostname = relay.example.org
inet_protocols = ipv4
mydestination =
mynetworks = 10.0.0.0/8
relayhost = [smtp.example.net]
"""


@dataclass
class Imported:
    toml: dict[str, Any]
    files: dict[str, str]
    findings: dict[str, Outcome]
    text: str
    """All that anyone may see: node.toml and the report."""

    @property
    def missed(self) -> list[str]:
        return [name for name, outcome in self.findings.items() if outcome is Outcome.NOT_TAKEN]

    def sink(self, name: str) -> dict[str, Any]:
        return dict(next(sink for sink in self.toml["sink"] if sink["name"] == name))


Import = Callable[..., Imported]


@pytest.fixture
def run(tmp_path: Path) -> Import:
    def run(main: str, master: str = "", **files: str) -> Imported:
        for name, text in {"main.cf": BASE + main, "master.cf": STANDARD_SERVICES + master, **files}.items():
            (tmp_path / name).write_text(text)
        draft, report = translate(read_copies(tmp_path), tmp_path / "node")
        findings = {found.name: kind for kind in Outcome for found in report.select(kind)}
        return Imported(tomllib.loads(draft.format([])), draft.files, findings, draft.format([]) + report.format())

    return run


def test_a_plain_relay_needs_no_sink(run: Import) -> None:
    result = run("")
    assert result.toml["listener"][0]["allow_networks"] == ["10.0.0.0/8"]
    assert result.toml["route"] == [{"name": "default", "domains": ["*"], "via": ["smtp.example.net"]}]
    assert (result.missed, "sink" in result.toml) == ([], False)


def test_each_parameter_and_option_is_listed_and_an_unknown_one_is_not_taken(run: Import) -> None:
    main = "biff = no\nrelay_hots = x\nmine = 5d\nmaximal_queue_lifetime = $mine\nsoft_bounce = no\n"
    result = run(main, "587 inet n - n - - smtpd -o syslog_name=x -o novel=1\n628 inet n - n - - qmqpd\n")
    assert set(parse_main(BASE + main)) <= set(result.findings)
    assert result.findings["master.cf 587/inet -o syslog_name"] is result.findings["biff"] is Outcome.NOT_NEEDED
    assert result.findings["mine"] is Outcome.TAKEN
    assert result.missed == ["master.cf 587/inet -o novel", "master.cf 628/inet", "relay_hots"]


@pytest.mark.parametrize(
    ("relayhost", "hosts"),
    [
        ("example.net", [("example.net", 25, True, False)]),
        ("[example.net]:submission", [("example.net", 587, False, False)]),
        ("192.0.2.1:2525", [("192.0.2.1", 2525, False, False)]),
        ("[ipv6:2001:db8::1]", [("2001:db8::1", 25, False, False)]),
        ("[a.test], b.test:26", [("a.test", 25, False, False), ("b.test", 26, True, True)]),
    ],
)
def test_only_a_relayhost_without_brackets_has_mx_hosts(run: Import, relayhost: str, hosts: list[object]) -> None:
    sections = run(f"relayhost = {relayhost}").toml["smart_host"]
    assert [(item["host"], item["port"], "mx_lookup" in item, "backup" in item) for item in sections] == hosts


@pytest.mark.parametrize(
    "maps", ["static:ann:s3:cret", "hash:/etc/postfix/logins", "inline:{smtp.example.net=ann:s3:cret}", "$mine"]
)
def test_a_password_goes_only_into_a_file_of_its_own(run: Import, maps: str) -> None:
    main = f"smtp_sasl_auth_enable = yes\nmine = static:ann:s3:cret\nsmtp_sasl_password_maps = {maps}\n"
    result = run(main + "smtp_tls_security_level = secure", logins="[smtp.example.net] ann:s3:cret\n")
    (host,) = result.toml["smart_host"]
    assert (host["user"], host["tls"], result.files[host["password_file"]]) == ("ann", "starttls", "s3:cret\n")
    assert "cret" not in result.text


@pytest.mark.parametrize(
    "maps", ["ann:secret", "hash:secret", "regexp:{ {/(/ ann:secret} }", "inline:{a=b:secret", "static:secret"]
)
def test_a_broken_password_table_is_not_quoted(run: Import, maps: str) -> None:
    result = run(f"smtp_sasl_auth_enable = yes\nsmtp_sasl_password_maps = {maps}\n")
    assert (result.missed, "secret" in result.text) == (["smtp_sasl_password_maps"], False)


@pytest.mark.parametrize(
    ("networks", "expected", "is_whole"),
    [
        ("!10.0.0.7 10.0.0.0/8 [::1]/128 [::ffff:127.0.0.0]/104", ["!10.0.0.7/32", "10.0.0.0/8", "::1/128"], True),
        ("web.example.org 10.0.0.0/8", ["10.0.0.0/8"], False),
        ("127.0.0.1 !web.example.org 10.0.0.0/8", ["127.0.0.1/32"], False),
        ("127.0.0.1 /etc/postfix/gone 10.0.0.0/8", ["127.0.0.1/32"], False),
        ("!nis:guests 10.0.0.0/8", [], False),
        ("10.0.0.1/8", [], False),
    ],
)
def test_mynetworks_never_grows(run: Import, networks: str, expected: list[str], is_whole: bool) -> None:
    result = run(f"mynetworks = {networks}")
    assert (result.toml["listener"][0]["allow_networks"], result.missed) == (expected, ["mynetworks"] * (not is_whole))


@pytest.mark.parametrize(
    ("interfaces", "style", "expected", "is_whole"),
    [
        ("loopback-only", "host", ["127.0.0.1/32", "::1/128"], True),
        ("loopback-only", "subnet", ["127.0.0.0/8", "::1/128"], True),
        ("192.0.2.1", "host", ["192.0.2.1/32"], True),
        ("192.0.2.1", "subnet", ["192.0.2.1/32"], False),
        ("all", "host", ["127.0.0.1/32", "::1/128"], False),
    ],
)
def test_the_default_of_mynetworks_follows_from_the_interfaces(
    tmp_path: Path, interfaces: str, style: str, expected: list[str], is_whole: bool
) -> None:
    (tmp_path / "main.cf").write_text(f"inet_interfaces = {interfaces}\nmynetworks_style = {style}\n")
    draft, report = translate(read_copies(tmp_path), tmp_path)
    assert draft.select("listener")[0].values["allow_networks"] == expected
    assert ("mynetworks (default)" not in report) == is_whole


def test_copies_without_mynetworks_trust_only_loopback(tmp_path: Path) -> None:
    (tmp_path / "main.cf").write_text("mynetworks_style = subnet\n")
    draft, report = translate(read_copies(tmp_path), tmp_path)
    assert draft.select("listener")[0].values["allow_networks"] == ["127.0.0.0/8", "::1/128"]
    assert (
        report.get_finding("mynetworks (default)").outcome
        is report.get_finding("master.cf").outcome
        is Outcome.NOT_TAKEN
    )


@pytest.mark.parametrize(
    ("parents", "expected"), [("relay_domains", ["a.test", "*.a.test"]), ("", ["a.test", "*.b.test"])]
)
def test_subdomains_follow_parent_domain_matches_subdomains(run: Import, parents: str, expected: list[str]) -> None:
    result = run(f"relay_domains = a.test .b.test\nparent_domain_matches_subdomains = {parents}")
    assert result.toml["listener"][0]["relay_domains"] == expected


@pytest.mark.parametrize(
    ("restrictions", "networks", "domains", "has_sink"),
    [
        ("permit_mynetworks reject", ["10.0.0.0/8"], [], False),
        ("reject_unauth_destination permit_mynetworks", [], ["a.test", "*.a.test"], False),
        ("permit_sasl_authenticated reject", [], [], False),
        ("permit_tls_clientcerts reject", [], [], False),
        (
            "check_client_access inline:{192.0.2=OK} reject",
            ["192.0.2.0/24", "10.0.0.0/8"],
            ["a.test", "*.a.test"],
            True,
        ),
        ("check_client_access inline:{192.0.2=REJECT} reject", [], [], True),
        ("check_sender_access static:OK reject", ["10.0.0.0/8"], ["a.test", "*.a.test"], True),
        ("permit_mynetworks reject_unauth_destination defer", ["10.0.0.0/8"], ["a.test", "*.a.test"], True),
        ("permit", ["10.0.0.0/8"], ["a.test", "*.a.test"], False),
    ],
)
def test_the_order_of_restrictions_decides_who_may_relay(
    run: Import, restrictions: str, networks: list[str], domains: list[str], has_sink: bool
) -> None:
    result = run(f"relay_domains = a.test\nsmtpd_relay_restrictions = {restrictions}")
    (listener,) = result.toml["listener"]
    assert listener["allow_networks"] == networks
    assert (listener["relay_domains"], "sink" in result.toml) == (domains, has_sink)


@pytest.mark.parametrize(
    "word",
    [
        "reject_unverified_sender",
        "reject_from_the_future",
        "check_sender_ns_access hash:/etc/postfix/main.cf",
        "check_sender_access hash:/etc/postfix/gone",
        "check_sender_access nis:senders",
        "check_sender_access regexp:{{/(/ REJECT}}",
    ],
)
def test_a_restriction_without_translation_defers_in_its_place(run: Import, word: str) -> None:
    result = run(f"smtpd_sender_restrictions = permit_mynetworks, {word}, permit")
    assert result.sink("restrictions")["with"]["sender"] == ["permit_mynetworks", "defer", "permit"]
    assert result.missed == ["smtpd_sender_restrictions"]


@pytest.mark.parametrize(
    "line",
    [
        "body_checks = regexp:{{/virus/ REJECT}}",
        "header_checks = regexp:/etc/postfix/gone",
        "smtpd_tls_req_ccert = yes",
        "transport_maps = hash:/etc/postfix/gone",
        "virtual_alias_maps = memcache:/etc/postfix/main.cf",
        "smtp_tls_policy_maps = tcp:127.0.0.1:1",
        "defer_transports = smtp",
        "smtp_tls_per_site = inline:{a.test=MUST}",
    ],
)
def test_a_check_without_translation_defers_all_mail(run: Import, line: str) -> None:
    result = run(line)
    assert [(rule["action"], rule.get("listener", ["smtp"])) for rule in result.toml["access"]] == [("defer", ["smtp"])]
    assert line.split()[0] in result.missed
    if not line.startswith("smtpd_"):
        assert result.sink("hold")["rule"] == "listener=sendmail"


@pytest.mark.parametrize("rule", ["/^Received:.*with ESMTPSA/ REPLACE Received: x", "/^Received: from [a-m]/ IGNORE"])
def test_a_rule_that_edits_the_own_received_field_or_asks_for_the_client_hides_clients(run: Import, rule: str) -> None:
    result = run(f"smtp_header_checks = regexp:{{{{{rule}}}}}")
    assert (result.toml["listener"][0]["hide_clients"], result.missed) == (True, ["smtp_header_checks"])


@pytest.mark.parametrize("name", ["header_checks", "smtp_header_checks"])
def test_a_rule_that_removes_the_own_received_field_is_taken(run: Import, name: str) -> None:
    result = run(f"{name} = regexp:{{{{/^Received:.*with ESMTPS/ IGNORE}}}}")
    assert (result.toml["listener"][0]["omit_received"], result.missed) == (["ESMTPS", "ESMTPSA"], [])
    result = run(f"{name} = regexp:{{{{/^Received:/ IGNORE}}}}")
    assert {"SMTP", "UTF8SMTPSA", "sendmail"} < set(result.toml["listener"][0]["omit_received"])


def test_only_the_service_with_the_rule_omits_the_received_field(run: Import) -> None:
    master = "587 inet n - n - - smtpd -o cleanup_service_name=msa\n"
    result = run("", master + "msa unix n - n - 0 cleanup -o { header_checks = regexp:{{/^Received:/ IGNORE}} }\n")
    assert [len(listener.get("omit_received", ())) for listener in result.toml["listener"]] == [0, 9]


@pytest.mark.parametrize(
    "line", ["smtputf8_enable = no", "compatibility_level = 0", "smtpd_discard_ehlo_keywords = SMTPUTF8"]
)
def test_smtputf8_is_not_offered_if_postfix_did_not(run: Import, line: str) -> None:
    result = run(line)
    assert (result.toml["listener"][0]["smtputf8"], result.missed) == (False, [])


@pytest.mark.parametrize(
    ("lines", "version"),
    [
        ("smtp_tls_security_level = encrypt\nsmtp_tls_mandatory_protocols = >=TLSv1.3", "1.3"),
        ("smtp_tls_security_level = encrypt\nsmtp_tls_mandatory_protocols = >=0x0304", "1.3"),
        ("smtp_tls_security_level = encrypt\nsmtp_tls_mandatory_protocols = TLSv1.2 TLSv1.3", None),
        ("smtp_tls_security_level = may\nsmtp_tls_protocols = !TLSv1:!TLSv1.1:!TLSv1.2", "1.3"),
        ("smtp_tls_security_level = may\nsmtp_tls_mandatory_protocols = TLSv1.3", None),  # 1.3 would mean clear text
        ("smtp_tls_policy_maps = inline:{ {[smtp.example.net] = encrypt protocols=tlsv1.3} }", "1.3"),
    ],
)
def test_the_oldest_tls_version_of_a_smart_host_is_that_of_its_level(run: Import, lines: str, version: str) -> None:
    result = run(lines)
    assert (result.toml["smart_host"][0].get("tls_version_min"), result.missed) == (version, [])
    assert "outbound" not in result.toml


def test_tls_1_3_for_some_domains_does_not_send_other_mail_in_the_clear(run: Import) -> None:
    main = "relayhost =\nsmtp_tls_security_level = may\nsmtp_tls_mandatory_protocols = >=TLSv1.3\n"
    result = run(main + "smtp_tls_policy_maps = inline:{a.test=encrypt}")
    assert result.toml["tls"] == [{"domains": ["a.test"], "level": "encrypted", "version_min": "1.3"}]
    assert (result.missed, "outbound" in result.toml) == ([], False)


def test_a_listener_demands_tls_1_3_where_postfix_did(run: Import) -> None:
    main = (
        "smtpd_tls_cert_file = /etc/postfix/pem\nsmtpd_tls_security_level = may\nsmtpd_tls_mandatory_protocols=TLSv1.3"
    )
    result = run(main, "465 inet n - n - - smtpd -o smtpd_tls_wrappermode=yes\n", pem="")
    assert ([item.get("tls_version_min") for item in result.toml["listener"]], result.missed) == ([None, "1.3"], [])


@pytest.mark.parametrize(
    "lines",
    [
        "smtp_tls_security_level = fingerprint\nsmtp_tls_fingerprint_cert_match = 00:11",
        "smtp_tls_policy_maps = inline:{ {[smtp.example.net] = fingerprint match=00:11} }",
        "smtp_tls_security_level = dane-only",
        "smtp_tls_security_level = secure\nsmtp_tls_CApath = /etc/postfix/own",
        "smtp_tls_security_level = secure\nsmtp_tls_secure_cert_match = other.example.net",
        "smtp_tls_policy_maps = inline:{ {[smtp.example.net] = verify match=other.example.net} }",
    ],
)
def test_mail_waits_for_a_host_whose_certificate_cannot_be_checked_as_before(run: Import, lines: str) -> None:
    result = run(lines)
    assert result.toml["route"][0]["via"] == ["not-imported"]
    assert any(name.startswith("smtp_tls_") for name in result.missed)


@pytest.mark.parametrize("level", ["dane", "dane-only"])
def test_dane_is_not_replaced_by_any_authority(run: Import, level: str) -> None:
    result = run(f"smtp_tls_security_level = {level}\nsmtp_dns_support_level = dnssec")
    assert (result.toml["smart_host"][0]["tls"], result.toml["dns"]) == ("dane", {"trust_ad": True})
    assert result.missed == ["smtp_tls_security_level"] * (level == "dane")


def test_a_direct_transport_with_a_tls_level_of_its_own_defers_all_mail(run: Import) -> None:
    master = "safe unix - - n - - smtp -o smtp_tls_security_level=encrypt\n"
    result = run("relayhost =\ntransport_maps = inline:{bank.test=safe:}", master)
    assert result.toml["access"][0]["action"] == "defer"


def test_mail_from_sendmail_is_held_if_only_some_users_could_submit(run: Import) -> None:
    result = run("authorized_submit_users = root")
    assert (result.sink("hold")["rule"], result.missed) == ("listener=sendmail", ["authorized_submit_users"])
    assert "access" not in result.toml
    assert "sink" not in run("authorized_submit_users = static:all").toml


@pytest.mark.parametrize(("unit", "count", "failures"), [("60s", 5, 5), ("60s", 100, 30), ("1d", 48, 2)])
def test_passwords_cannot_be_guessed_faster_than_before(run: Import, unit: str, count: int, failures: int) -> None:
    main = "smtpd_tls_cert_file = /etc/postfix/pem\nsmtpd_tls_security_level = encrypt\nsmtpd_sasl_type = dovecot\n"
    main += f"smtpd_sasl_auth_enable = yes\nanvil_rate_time_unit = {unit}\nsmtpd_client_auth_rate_limit = {count}"
    assert run(main, pem="").toml["listener"][0]["limits"]["auth_failures_per_client"] == failures


def test_the_deep_tests_of_postscreen_make_the_listener_strict(run: Import) -> None:
    main = "postscreen_pipelining_enable = yes\npostscreen_bare_newline_enable = yes\n"
    main += "postscreen_bare_newline_action = drop\npostscreen_non_smtp_command_enable = yes"
    (listener,) = run(main, "smtp inet n - n - 1 postscreen\nsmtpd pass - - n - - smtpd\n").toml["listener"]
    assert (listener["pipelining"], listener["bare_newlines"]) == ("strict", "refuse")


def test_an_empty_option_is_a_difference_if_main_has_a_value(run: Import) -> None:
    result = run("smtp_generic_maps = inline:{a@a.test=b@b.test}", "smtp unix - - n - - smtp -o smtp_generic_maps=\n")
    assert result.missed == ["master.cf smtp/unix -o smtp_generic_maps"]


@pytest.mark.parametrize(
    ("lines", "name"),
    [
        ("sender_canonical_maps = regexp:{{/.+/ a@a.test}}", "sender_canonical_maps"),
        ("sender_canonical_maps = regexp:{{/.+@.+/ a@a.test}}", ""),
        ("smtp_tls_security_level = encrypt\nsmtp_tls_wrappermode = yes", "smtp_tls_wrappermode"),
        ("smtp_tls_security_level = secure\nsmtp_tls_wrappermode = yes", ""),
        ("smtp_tls_security_level = encrypt\nsmtp_tls_enforce_peername = no", ""),
        ("bounce_queue_lifetime = 1h", "bounce_queue_lifetime"),
    ],
)
def test_a_difference_on_purpose_is_listed_and_needs_no_decision(run: Import, lines: str, name: str) -> None:
    result = run(lines)
    assert (result.missed, re.findall(r"(?m)^  - (\w+): ", result.text)) == ([], [name] if name else [])


@pytest.mark.parametrize(
    ("lines", "priority", "missed"),
    [
        ("header_checks = regexp:{{/^X:/ HOLD}}", 50, []),
        ("masquerade_domains = a.test", 2010, []),
        ("masquerade_domains = a.test\nheader_checks = regexp:{{/^X:/ HOLD}}", 2010, ["sender_bcc_maps"]),
    ],
)
def test_blind_copies_are_looked_up_after_rewriting(run: Import, lines: str, priority: int, missed: object) -> None:
    result = run(f"sender_bcc_maps = inline:{{a@a.test=b@b.test}}\n{lines}")
    sink = result.sink("bcc")
    assert sink["with"]["sender_tables"] == ["inline:{a@a.test=b@b.test}"]
    assert (sink["priority"], result.missed) == (priority, missed)


BY_SENDER = "sender_dependent_relayhost_maps = inline:{@shop.test=[shop.example.net]}\n"


@pytest.mark.parametrize(
    "lines",
    [
        "transport_maps = inline:{a.test=:, .a.test=smtp:[inside.test]}",
        "relay_domains = a.test\ntransport_maps = inline:{a.test=:}",
        "relay_domains = a.test\nsender_dependent_default_transport_maps = inline:{@shop.test=smtp:}",
    ],
)
def test_the_senders_relayhost_applies_to_every_domain_that_uses_relayhost(run: Import, lines: str) -> None:
    result = run(BY_SENDER + lines)
    first, *_, last = (route for route in result.toml["route"] if "a.test" in route.get("domains", ()))
    assert (first["senders"], first["via"]) == (["@shop.test"], ["shop.example.net"])
    assert ("senders" in last, last["via"], result.missed) == (False, ["smtp.example.net"], [])
    patterns = "sender_dependent_relayhost_maps = regexp:{{/@shop/ [shop.example.net]}}\n"
    assert run(patterns + lines).missed == ["sender_dependent_relayhost_maps"]


def test_the_senders_relayhost_does_not_replace_the_next_hop_of_relay_transport(run: Import) -> None:
    main = BY_SENDER + "relay_domains = a.test\nrelay_transport = relay:[inside.test]\n"
    assert [route["via"] for route in run(main).toml["route"] if "a.test" in route.get("domains", ())] == [
        ["inside.test"]
    ]
    assert run(main + "smtp_sender_dependent_authentication = yes").missed == ["smtp_sender_dependent_authentication"]


@pytest.mark.parametrize(
    ("host_key", "login_key"),
    [("www", "www@relay.example.org"), ("www", "@relay.example.org"), ("@relay.example.org", "www")],
)
def test_a_name_without_a_domain_gets_its_host_and_login(run: Import, host_key: str, login_key: str) -> None:
    result = run(
        "smtp_sasl_auth_enable = yes\nsmtp_sender_dependent_authentication = yes\n"
        f"sender_dependent_relayhost_maps = inline:{{{host_key}=[web.example.net]}}\n"
        f"smtp_sasl_password_maps = inline:{{{login_key}=web:secret}}"
    )
    route = next(route for route in result.toml["route"] if "www@relay.example.org" in route.get("senders", ()))
    host = next(host for host in result.toml["smart_host"] if [host["name"]] == route["via"])
    assert (host["host"], host.get("user")) == ("web.example.net", "web")


def test_the_next_hop_for_a_parent_domain_replaces_that_of_relay_transport(run: Import) -> None:
    main = "relay_domains = lab.a.test b.test\nrelay_transport = relay:[inside.test]\n"
    routes = run(main + "transport_maps = inline:{.a.test=:[branch.test]}").toml["route"]
    hosts = {domain: route["via"] for route in routes for domain in route["domains"]}
    assert (hosts["lab.a.test"], hosts["b.test"]) == (["branch.test"], ["inside.test"])


def test_the_comment_lines_of_a_table_may_have_any_encoding(run: Import, tmp_path: Path) -> None:
    (tmp_path / "transport").write_bytes("# Büro\na.test smtp:[inside.test]\n".encode("latin-1"))
    result = run("transport_maps = hash:/etc/postfix/transport")
    assert (result.toml["route"][0]["via"], result.missed) == (["inside.test"], [])


def test_a_comment_after_a_next_hop_is_named_and_the_hop_is_used(run: Import) -> None:
    result = run("relayhost = [a.test]:587 # provider\ntransport_maps = inline:{{b.test = smtp:[c.test] # inside}}")
    assert [route["via"] for route in result.toml["route"]] == [["c.test"], ["a.test"]]
    assert result.missed == ["relayhost", "transport_maps"]


def test_a_comment_in_a_file_of_domains_begins_only_between_items(run: Import) -> None:
    result = run("relay_domains = /etc/postfix/domains", domains="a.test#old\nb.test,# c.test\n#d.test\n")
    assert result.toml["listener"][0]["relay_domains"] == ["b.test", "*.b.test"]


def test_a_listener_without_checks_of_recipients_needs_no_tables_of_them(run: Import) -> None:
    options = "-o receive_override_options=no_unknown_recipient_checks -o local_recipient_maps="
    assert run("", f"10025 inet n - n - - smtpd {options}\n").missed == []


def test_generic_maps_apply_last_and_so_do_not_disturb_the_choice_by_sender(run: Import) -> None:
    result = run("smtp_generic_maps = inline:{root@relay.example.org=ann@shop.test}\n" + BY_SENDER)
    assert (result.missed, result.sink("generic")["with"]["outgoing"]) == ([], True)


def test_the_author_of_bounces_is_in_myorigin(run: Import) -> None:
    assert run("myorigin = example.org").toml["dsn"] == {"author": "Mail Delivery System <MAILER-DAEMON@example.org>"}


def test_discarded_ehlo_keywords_switch_off_their_extensions(run: Import) -> None:
    tls = "smtpd_tls_security_level = may\nsmtpd_tls_cert_file = /etc/postfix/pem\n"
    auth = "smtpd_sasl_auth_enable = yes\nsmtpd_sasl_type = dovecot\nsmtpd_tls_auth_only = yes\n"

    def find_keys(words: str) -> tuple[set[str], list[str]]:
        result = run(f"{tls}{auth}smtpd_discard_ehlo_keywords = {words}\n", pem="")
        return result.toml["listener"][0].keys() & {"dsn", "tls", "auth"}, result.missed

    assert find_keys("chunking") == ({"tls", "auth"}, [])
    assert find_keys("silent-discard, DSN, auth") == ({"tls", "dsn"}, [])
    assert find_keys("starttls auth 8bitmime") == (set(), ["smtpd_discard_ehlo_keywords"])


@pytest.mark.parametrize(
    ("main", "missed"),
    [
        ("proxy_read_maps = $lmtp_generic_maps\nlmtp_generic_maps = static:a@a.test", "lmtp_generic_maps"),
        ("smtpd_client_restrictions = reject_rbl_client a.test\ndefault_rbl_reply = 450 later", "default_rbl_reply"),
        (
            "smtp_generic_maps = static:a@a.test\nrecipient_delimiter = +\npropagate_unmatched_extensions = generic",
            "propagate_unmatched_extensions",
        ),
        ("mydestination = a.test\nmailbox_transport = lmtp:a.test\nalias_maps = inline:{owner-a=b}", "alias_maps"),
    ],
)
def test_a_parameter_that_is_often_harmless_is_named_where_it_matters(run: Import, main: str, missed: str) -> None:
    assert run(main).missed == [missed]


@pytest.mark.parametrize(("clients", "rewrites"), [("static:all", True), ("permit_mynetworks", False)])
def test_a_strangers_header_is_rewritten_if_postfix_did_so(run: Import, clients: str, rewrites: bool) -> None:
    result = run(f"canonical_maps = inline:{{a@a.test=b@a.test}}\nlocal_header_rewrite_clients = {clients}")
    for_smtp = [sink for sink in result.toml["sink"] if sink.get("rule") != "listener=sendmail"]
    assert any(sink["with"].get("strangers") for sink in for_smtp) is rewrites


@pytest.mark.parametrize(("action", "strangers"), [("REPLACE From: a@a.test", True), ("IGNORE", None)])
def test_header_checks_may_replace_a_strangers_author_as_in_postfix(
    run: Import, action: str, strangers: object
) -> None:
    result = run(f"header_checks = regexp:{{{{/^From:/ {action}}}}}")
    assert result.sink("header_checks")["with"].get("strangers") is strangers


def test_canonical_maps_that_no_listener_applies_are_not_needed(run: Import) -> None:
    result = run("canonical_maps = inline:{a@a.test=b@a.test}\nreceive_override_options = no_address_mappings")
    assert (result.findings["canonical_maps"], result.missed) == (Outcome.NOT_NEEDED, [])


def test_checks_without_rules_close_nothing(run: Import) -> None:
    result = run("body_checks = regexp:/etc/postfix/empty\nrelocated_maps = hash:/etc/postfix/empty", empty="# none\n")
    assert (result.missed, "access" in result.toml) == ([], False)


def test_local_mail_waits_instead_of_leaving_by_the_relayhost(run: Import) -> None:
    result = run("mydestination = a.test\nalias_maps = hash:/etc/aliases", aliases="root: |/bin/cat\n")
    assert result.toml["route"][0] == {"name": "local", "domains": ["a.test"], "via": ["not-imported"]}
    assert result.missed == ["alias_maps", "mydestination"]


LOCAL = "mydestination = $myhostname, localhost\nalias_maps = hash:/etc/aliases\n"
PASSWD = "root:x:0:0::/root:/bin/sh\nann:x:1000:1000::/home/ann:/bin/sh\n"


@pytest.mark.parametrize(
    ("lines", "aliases"),
    [
        ("", "postmaster: root\nroot: Ann\nann: ann@far.test, <b@far.test>\n"),
        ("home_mailbox = Maildir/", "root: a@far.test\nann: root@localhost\n"),
        ("myorigin = example.org", "root: admin\nann: root\n"),
        ("virtual_alias_maps = inline:{ann=a@far.test}\nvirtual_alias_domains =", "root: b@far.test\n"),
    ],
)
def test_local_domains_are_taken_if_every_account_is_forwarded(run: Import, lines: str, aliases: str) -> None:
    result = run(LOCAL + lines, aliases=aliases, passwd=PASSWD)
    assert (result.missed, [route["name"] for route in result.toml["route"]]) == ([], ["default"])


SYSTEM = "root:x:0:0::/root:/bin/sh\ndaemon:x:1:1::/:\nadmin:x:500:1::/:\nnobody:x:65534:1::/:\nodd:x:y:1::/:\n"


@pytest.mark.parametrize(
    ("aliases", "added", "missed"),
    [
        ("root: a@far.test\npostmaster: root", "daemon admin nobody mailer-daemon", []),
        ("root: a@far.test\ndaemon: b@far.test", "admin nobody postmaster mailer-daemon", []),
        ("root: admin", "daemon nobody postmaster mailer-daemon", ["mydestination"]),
    ],
)
def test_system_accounts_follow_the_alias_of_root(run: Import, aliases: str, added: str, missed: object) -> None:
    result = run(LOCAL, aliases=aliases, passwd=SYSTEM)
    assert result.files["system.aliases"] == "".join(f"{name}: root@relay.example.org\n" for name in added.split())
    assert result.sink("aliases")["with"]["tables"][-1].endswith("/node/system.aliases")
    assert result.missed == missed


def test_a_local_alias_leads_past_a_virtual_alias_into_the_mailbox(run: Import) -> None:
    main = "virtual_alias_maps = inline:{ann=a@far.test}\nvirtual_alias_domains ="
    assert run(LOCAL + main, aliases="root: ann\n", passwd=PASSWD).missed == ["mydestination"]


@pytest.mark.parametrize(
    ("aliases", "names"),
    [
        ("postmaster: root\n", "root and ann"),
        ("root: a@far.test\n", "ann"),
        ("root: ann\nann: a@far.test, \\ann\n", "ann"),
        ("root: ann\nann: root\n", "root and ann"),
        ("root: a@far.test\nann: ann\n", "ann"),
        ("root: a@far.test\nann: a@far.test\nlog: \\root\n", "root"),
    ],
)
def test_the_accounts_that_have_a_mailbox_are_named(run: Import, aliases: str, names: str) -> None:
    result = run(LOCAL, aliases=aliases, passwd=PASSWD)
    assert f"mail for {names} goes to mailboxes" in " ".join(result.text.split())
    assert result.toml["route"][0]["via"] == ["not-imported"]


def test_a_name_that_is_unknown_is_bounced_and_does_not_leave_by_the_relayhost(run: Import) -> None:
    for result in (
        run(LOCAL, aliases="root: a@far.test\nann: root\n", passwd=PASSWD),
        run(LOCAL + "local_transport = error:no"),
    ):
        sink = result.sink("no-mailboxes")
        assert sink["rule"] == "rcpt to=*@relay.example.org,*@localhost"
        assert sink["with"]["tables"] == ["static:{error:5.1.1 unknown user}"]


@pytest.mark.parametrize(
    ("domains", "routes"),
    [
        ("!x.a.test a.test", {"relay": ["a.test", "*.a.test"], "default": ["*", "x.a.test", "*.x.a.test"]}),
        ("a.test !x.a.test", {"relay": ["a.test", "*.a.test"], "default": ["*"]}),
        ("!a.test x.a.test b.test", {"relay": ["b.test", "*.b.test"], "default": ["*"]}),
    ],
)
def test_an_exception_in_relay_domains_takes_the_default_route(run: Import, domains: str, routes: object) -> None:
    result = run(f"relay_transport = relay:[store.test]\nrelay_domains = {domains}")
    assert ({route["name"]: route["domains"] for route in result.toml["route"]}, result.missed) == (routes, [])


@pytest.mark.parametrize(
    "lines",
    [
        "relay_domains = !regexp:{{/^x/ 1}} a.test",
        "relay_domains = !x.a.test tcp:127.0.0.1:1\nparent_domain_matches_subdomains =",
        "relay_domains = !x.a.test a.test\ndefault_transport = error:no",
    ],
)
def test_an_exception_that_routes_cannot_express_is_named(run: Import, lines: str) -> None:
    result = run(f"relay_transport = relay:[store.test]\n{lines}")
    assert "exceptions also go to relay_transport" in " ".join(result.text.split())


def test_a_name_for_milters_is_a_difference_where_clients_relay_without_a_login(run: Import) -> None:
    main = "smtpd_milters = inet:localhost:8891\nmilter_macro_daemon_name = ORIGINATING\n"
    assert (run(main).missed, run(main + "mynetworks =").missed) == (["milter_macro_daemon_name"], [])


def test_mailbox_transport_becomes_a_mail_store(run: Import) -> None:
    result = run("mydestination = a.test\nalias_maps =\nmailbox_transport = lmtp:unix:private/store")
    assert result.toml["smart_host"][0] == {
        "name": "store",
        "socket": "/var/spool/postfix/private/store",
        "protocol": "lmtp",
    }
    assert result.missed == []


def test_submission_gets_its_own_tls_and_logins(run: Import) -> None:
    options = "-o smtpd_tls_security_level=encrypt -o smtpd_sasl_auth_enable=yes"
    master = f"submission inet n - y - - smtpd {options} -o smtpd_relay_restrictions=permit_sasl_authenticated,reject\n"
    main = "smtpd_tls_cert_file = /etc/postfix/pem\nsmtpd_sasl_type = dovecot\nsmtpd_sasl_path = private/auth\n"
    result = run(main, master, pem="")
    usual, submission = result.toml["listener"]
    assert not {"tls", "auth"} & set(usual)
    assert [submission[key] for key in ("listen", "tls_required", "auth")] == ["0.0.0.0:587", True, "dovecot"]
    assert (submission["allow_networks"], result.missed) == ([], [])


def test_the_lists_of_postscreen_refuse_and_weights_are_named(run: Import) -> None:
    master = "smtp inet n - n - 1 postscreen\nsmtpd pass - - n - - smtpd -o smtpd_milters=unix:/run/m\n"
    main = "postscreen_dnsbl_action = enforce\npostscreen_dnsbl_sites = a.test*2 b.test*-1\n"
    result = run(main, master)
    assert result.sink("postscreen")["with"]["client"] == ["permit_mynetworks", "reject_rbl_client a.test"]
    assert (result.sink("milter")["rule"], result.missed) == ("listener=smtp", ["postscreen_dnsbl_sites"])


def test_tls_policies_for_domains_go_from_specific_to_general(run: Import) -> None:
    main = "relayhost =\nsmtp_tls_security_level = encrypt\nsmtp_tls_policy_maps = hash:/etc/postfix/tls"
    result = run(main, tls=".a.test may\nx.a.test secure\nb.test fingerprint match=00\n")
    assert result.toml["tls"] == [
        {"domains": ["x.a.test"], "level": "verified", "names": ["x.a.test", "*.x.a.test"]},
        {"domains": ["b.test"], "level": "verified", "names": ["not-imported.invalid"]},
        {"domains": ["*.a.test"], "level": "opportunistic"},
        {"domains": ["*"], "level": "encrypted"},
    ]
    assert result.missed == ["smtp_tls_policy_maps"]


def test_a_table_with_lines_that_postfix_skips_is_used_where_it_is(run: Import, tmp_path: Path) -> None:
    result = run("virtual_alias_maps = hash:/etc/postfix/virtual\nvirtual_alias_domains =", virtual="alone\na b\n")
    assert (result.files, result.missed) == ({}, [])
    assert result.sink("virtual")["with"]["tables"] == [f"hash:{tmp_path}/virtual"]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("regexp", "/^Subject: a/ DUNNO\n/^Subject: b/q REJECT\n/^Subject: c/ REJECT $1\n"),
        ("hash", 'a DUNNO\n"b REJECT\n'),
    ],
)
def test_the_actions_of_skipped_lines_do_not_count(run: Import, kind: str, text: str) -> None:
    assert run(f"body_checks = {kind}:/etc/postfix/checks", checks=text).missed == []


def test_a_table_without_any_valid_line_is_not_taken(run: Import) -> None:
    result = run("virtual_alias_maps = hash:/etc/postfix/virtual\nvirtual_alias_domains =", virtual="a,b\n")
    assert result.missed == ["virtual_alias_maps"]
    assert result.toml["access"][0]["action"] == "defer"


def test_a_network_that_postfix_skips_in_a_table_may_not_relay(run: Import) -> None:
    main = "mynetworks = 192.0.2.0/24\nsmtpd_relay_restrictions = check_client_access cidr:/etc/postfix/clients, reject"
    result = run(main, clients="192.0.2.0/24 OK\n10.0.0.1/8 OK\n11.0.0.0/255.0.0.0 OK\nfe80::1%eth0 OK\n")
    assert (result.toml["listener"][0]["allow_networks"], result.missed) == (["192.0.2.0/24"], [])


def test_mynetworks_ends_at_a_dotted_mask_as_in_postfix(run: Import) -> None:
    result = run("mynetworks = 192.0.2.0/24 11.0.0.0/255.0.0.0 12.0.0.0/8")
    assert (result.toml["listener"][0]["allow_networks"], result.missed) == (["192.0.2.0/24"], ["mynetworks"])


def test_a_comment_ends_a_list_of_networks_or_domains_as_in_postfix(run: Import) -> None:
    main = "mynetworks = 192.0.2.0/24 # 0.0.0.0/0\n 10.0.0.0/8\nrelay_domains = a.test, #b.test, c.test\n"
    result = run(main + "parent_domain_matches_subdomains = # not relay_domains")
    listener = result.toml["listener"][0]
    assert (listener["allow_networks"], listener["relay_domains"], result.missed) == (["192.0.2.0/24"], ["a.test"], [])


@pytest.mark.parametrize(
    ("networks", "expected"),
    [
        ("[::1]/128 [2001:db8::1]/64 10.0.0.0/8 [fd00::]/8", ["::1/128", "10.0.0.0/8"]),
        ("[2001:db8::1]/64 10.0.0.0/8 static:all 11.0.0.0/8", ["10.0.0.0/8"]),
        ("127.0.0.0/8 !10.0.0.1/8 10.0.0.0/8 [::1]/128", ["127.0.0.0/8", "::1/128"]),
        ("127.0.0.0/8 bad/8 10.0.0.0/8", ["127.0.0.0/8"]),
    ],
)
@pytest.mark.parametrize("is_in_file", [False, True])
def test_a_wrong_network_shuts_out_only_later_ones_of_its_ip_version(
    run: Import, networks: str, expected: list[str], is_in_file: bool
) -> None:
    result = run(f"mynetworks = {'/etc/postfix/networks' if is_in_file else networks}", networks=networks)
    assert (result.toml["listener"][0]["allow_networks"], result.missed) == (expected, ["mynetworks"])


WORDS = """
    yes no 0 5m a.test .a.test [a.test]:1 10.0.0.0/8 ! !a / { } {a=b} $ ${x} $myhostname $relayhost : " \\ all
    smtp: lmtp: error: static:x inline:{a.test=:} inline:{@a=,} cidr:{{a}} regexp:{{/a/}} unix:x encrypt dane
    reject permit warn_if_reject check_client_access check_policy_service reject_rbl_client
"""
FURTHER_NAMES = """
    relayhost transport_maps content_filter smtpd_proxy_filter smtpd_milters header_checks smtp_tls_policy_maps
    sender_dependent_relayhost_maps smtpd_restriction_classes smtpd_sender_restrictions mynetworks
"""
NAMES = st.sampled_from(list(DEFAULTS)) | st.sampled_from(FURTHER_NAMES.split())
VALUES = st.lists(st.sampled_from(WORDS.split()), max_size=3).map(" ".join)


@pytest.mark.slow
@settings(max_examples=60)
@given(st.dictionaries(NAMES, VALUES, max_size=3))
def test_any_values_give_toml_that_lists_them_or_our_error(values: dict[str, str]) -> None:
    machine = Machine(parse_main(BASE) | values, parse_master(STANDARD_SERVICES), copies=Path("/nonexistent"))
    with contextlib.suppress(PostfixError):
        draft, report = translate(machine, Path("/nonexistent"))
        assert tomllib.loads(draft.format([report.format()]))["route"]
        assert all(name in report for name in values)


@pytest.mark.parametrize("text", ["${HOME}", "${HOME:-ann}", "a$${HOME}"])
def test_the_node_takes_no_imported_value_for_an_environment_variable(run: Import, text: str) -> None:
    imported = run(f"header_checks = static:{{WARN {text.replace('$', '$$')}}}\n")
    assert expand_environment(imported.toml, {"HOME": "/root"}) == []
    assert imported.sink("header_checks")["with"]["tables"] == [f"static:{{WARN {text}}}"]


@pytest.mark.parametrize("parameter", ["transport_maps", "sender_dependent_default_transport_maps"])
def test_a_table_that_becomes_a_sink_keeps_all_its_next_hops(run: Import, parameter: str) -> None:
    result = run(f"{parameter} = regexp:/etc/postfix/table", table="/^ann/ smtp:[a.test],[b.test]\n")
    hosts = [sink["with"].get("hosts") for sink in result.toml["sink"]]
    assert {"smtp:[a.test],[b.test]": ["a.test", "b.test"]} in hosts


@pytest.mark.parametrize(("host", "preset"), [("smtp.office365.com", "m365"), ("smtp.sendgrid.net", None)])
def test_a_known_host_gets_its_preset_unless_that_would_log_in_without_a_password(run, host, preset):
    (section,) = run(f"relayhost = [{host}]\n").toml["smart_host"]
    assert (section.get("provider"), section["host"], section["port"], section["tls"]) == (preset, host, 25, "none")


@pytest.mark.parametrize(
    ("kind", "text", "added"),
    [
        ("pgsql", "hosts = db.example.org", "sslmode = prefer\n"),
        ("mysql", "hosts = db.example.org\noption_group =", "tls_verify_cert = no\n"),
        ("ldap", "server_host = ldaps://a.example b.example\nbind_dn = x", "start_tls = no\ntls_require_cert = no\n"),
        ("pgsql", "hosts = unix:/run/postgresql", ""),
    ],
)
def test_a_table_on_another_machine_states_what_postfix_did(run: Import, kind: str, text: str, added: str) -> None:
    result = run(f"virtual_alias_maps = {kind}:/etc/postfix/virtual.cf\n", **{"virtual.cf": text})
    assert result.files.get("virtual.cf") == (f"{text}\n{added}" if added else None)
    assert ("/node/virtual.cf" in str(result.toml)) is bool(added)


@pytest.mark.parametrize(("level", "tls"), [("may", "opportunistic"), ("encrypt", "encrypted")])
def test_a_login_keeps_the_tls_that_postfix_had(run: Import, level: str, tls: str) -> None:
    main = "smtp_sasl_auth_enable = yes\nsmtp_sasl_password_maps = static:sue:secret\n"
    (host,) = run(f"{main}smtp_tls_security_level = {level}\n").toml["smart_host"]
    assert (host["user"], host["tls"]) == ("sue", tls)
