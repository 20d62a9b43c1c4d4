"""Every mistake of a configuration, with its exact sentence; and all of them at once."""
# ruff: noqa: E501  (a row is a mistake and its sentence)

from pathlib import Path

import pytest

from smtp_edge.config.load import ConfigurationError, load_configuration
from tests.unit.smtp_edge.config.node_files import GOOD, mistakes, warnings

EXAMPLE = Path(__file__).resolve().parents[4] / "deploy" / "node.example.toml"


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        # single keys
        ('name = "a"', 'name = "a b"', "node.name: 'a b' is not a name; use at most 63 letters, digits, dots, dashes and underscores"),
        ('name = "a"', "name = 3", "node.name: must be text in quotes, not 3"),
        ('name = "a"', "", "node.name: is required"),
        ("[node]", "[gosip]\n[node]", "gosip: unknown key; did you mean gossip?"),
        ("[node]", "[node]\nqqq = 1", "node.qqq: unknown key; known keys: data_dir, hostname, name, tags, workers, zone"),
        ("[node]", "[node]\ndata_dir = 3", "node.data_dir: must be a path in quotes, not 3"),
        ("[node]", "[queue]\nretry_frist_s = 1\n[node]", "queue.retry_frist_s: unknown key; did you mean retry_first_s?"),
        ("[node]", "[queue]\nretry_first_s = -1\n[node]", "queue.retry_first_s: must be greater than 0, not -1"),
        ("[node]", "[queue]\nlifetime_s = 'x'\n[node]", "queue.lifetime_s: must be a number, not 'x'"),
        ("[node]", "[queue]\nlifetime_s = inf\n[node]", "queue.lifetime_s: must be a finite number, not inf"),
        ("[node]", "[queue]\nactive_max = 1.5\n[node]", "queue.active_max: must be a whole number, not 1.5"),
        ("[node]", "[mesh]\ntransit = 'maybe'\n[node]", "mesh.transit: must be true or false, not 'maybe'"),
        ("[node]", "[[oauth]]\nname = 'o'\ntoken_url = 'https://]a'\nclient_id = 'c'\nclient_secret_file = 'ca.crt'\n[node]", "oauth[0].token_url: is not a URL; it must have the form https://host/path"),
        ("[node]", "[[oauth]]\nname = 'o'\ntoken_url = 'http://a'\nclient_id = 'c'\nclient_secret_file = 'ca.crt'\n[node]", "oauth[0].token_url: must begin with https://, because secrets are sent there"),
        ("[node]", f"[cluster]\nrevocations = '/{'x' * 300}'\n[node]", f"cluster.revocations: /{'x' * 300} is not a folder; create it, or remove the key"),
        ("[node]", "[log]\nformat = 'xml'\n[node]", "log.format: must be one of 'json' or 'console', not 'xml'"),
        ('host = "smtp', 'port = 70000\nhost = "smtp', "smart_host[0].port: must be at least 1 and at most 65535, not 70000"),
        ('host = "smtp.example.net"', "", "smart_host[0].host: is required, or instead of it `socket` (path of a Unix socket) or `sink` (name of a [[sink]])"),
        ('host = "smtp', 'socket = "s"\nhost = "smtp', "smart_host[0].socket: cannot be combined with host"),
        ('host = "smtp.example.net"', 'socket = "s"\ntls = "starttls"', 'smart_host[0].tls: is "starttls", but a Unix socket has no TLS; remove the key'),
        ('host = "smtp', 'tls = "dane"\nhost = "smtp', 'smart_host[0].tls: "dane" needs a resolver that validates DNSSEC: name it in dns.servers and set dns.trust_ad = true'),
        ('host = "smtp', 'protocol = "uucp"\nhost = "smtp', "smart_host[0].protocol: must be one of 'smtp', 'lmtp', 'ses', 'mailgun', 'graph' or 'gmail', not 'uucp'"),
        # direct delivery
        ("[node]", '[dns]\nservers = ["localhost"]\n[node]', "dns.servers[0]: 'localhost' is not an IP address; write 127.0.0.1, 127.0.0.1:5353 or [::1]:5353"),
        ("[node]", '[dns]\nservers = ["127.0.0.1:x"]\n[node]', "dns.servers[0]: '127.0.0.1:x' is not HOST:PORT"),
        ("[node]", '[[tls]]\ndomains = ["a.test"]\nlevel = "dane"\n[node]', 'tls[0].level: "dane" needs a resolver that validates DNSSEC: name it in dns.servers and set dns.trust_ad = true'),
        ("[node]", '[[tls]]\ndomains = []\nlevel = "none"\n[node]', 'tls[0].domains: is empty, so the table matches nothing; "*" matches every domain'),
        ("[node]", '[[tls]]\ndomains = ["*"]\nlevel = "encrypted"\nnames = ["mx.a.test"]\n[node]', 'tls[0].names: has no effect with level = "encrypted"; only "verified" checks names'),
        ("[node]", '[[tls]]\ndomains = ["*"]\nlevel = "verified"\nca = "no"\n[node]', "tls[0].ca: no: No such file or directory"),
        ("[node]", '[mta_sts]\nca = "no"\n[node]', "mta_sts.ca: no: No such file or directory"),
        ("[node]", '[dsn]\ndouble_bounces_to = "me"\n[node]', "dsn.double_bounces_to: 'me' is not a mailbox; write it like postmaster@example.org"),
        ('host = "smtp.example.net"', 'host = "mail:25"', "smart_host[0].host: 'mail:25' must be a host without port and brackets; the port has its own key"),
        ('host = "smtp.example.net"', 'host = "a\\u0000"', "smart_host[0].host: 'a\\x00' is not a host name or address"),
        ('host = "smtp.example.net"', 'host = "a"\nuser = "x\\ry"\npassword_file = "p"', "smart_host[0].user: 'x\\ry' contains a control character"),
        ("[node]", "[node]\nhostname = 'b\u00fccher.example'", "node.hostname: 'bücher.example' is not a host name; write mx1.example.org, and international names in their xn-- form"),
        ("[node]", '[node]\nhostname = "mx1 example"', "node.hostname: 'mx1 example' is not a host name; write mx1.example.org, and international names in their xn-- form"),
        ("[node]", '[node]\nhostname = "mx1\\r\\n250 x"', "node.hostname: 'mx1\\r\\n250 x' is not a host name; write mx1.example.org, and international names in their xn-- form"),
        ('host = "smtp.example.net"', 'host = ""', "smart_host[0].host: '' is not a host name or address"),
        ("[[listener]]", "[listener]", "listener: must be written [[listener]], because there can be several, not [listener]"),
        ('["127.0.0.0/8"]', '["10.0.0.1/8"]', "listener[0].allow_networks[0]: '10.0.0.1/8' is an address in a network; did you mean 10.0.0.0/8?"),
        ('["127.0.0.0/8"]', '["here"]', "listener[0].allow_networks[0]: 'here' is not a network; write it like 192.0.2.0/24 or 2001:db8::/32"),
        ('["127.0.0.0/8"]', '"127.0.0.0/8"', "listener[0].allow_networks: must be a list: [\"...\", \"...\"], not '127.0.0.0/8'"),
        ("[[route]]", '[[route]]\ndomains = ["*x"]', "route[0].domains[0]: '*x' is not a domain; write example.org, *.example.org for all its subdomains, or *"),
        ("[[route]]", '[[route]]\ndomains = ["a@b"]', "route[0].domains[0]: 'a@b' is not a domain; write example.org, *.example.org for all its subdomains, or *"),
        # routes and names
        ('[[route]]\nvia = ["up"]', "", 'route: at least one [[route]] is required; its `via` lists smart hosts, or is ["mx"] for direct delivery'),
        ('via = ["up"]', 'via = ["down"]', "route[0].via: no [[smart_host]] is named 'down'; known names: up"),
        ("[node]", '[[reply]]\nabout = "rate"\ntext = ["slow"]\nhosts = ["mx"]\n[node]', "reply[0].hosts: no [[smart_host]] is named 'mx'; known names: up"),
        ("[node]", '[[sender_limit]]\nlimits = ["1/day"]\nlisteners = ["smpt"]\n[node]', "sender_limit[0].listeners: no [[listener]] is named 'smpt'; did you mean smtp?"),
        ('host = "smtp.example.net"', 'sink = "store"', "smart_host[0].sink: no [[sink]] is named 'store'; known names: none"),
        ("[[route]]", 'user = "ann"\ntls = "starttls"\noauth = "m"\n[[route]]', "smart_host[0].oauth: no [[oauth]] is named 'm'; known names: none"),
        ("[node]", '[[oauth]]\nname = "m"\ncommand = ["a"]\n' * 2 + "[node]", "oauth[1].name: 'm' is already the name of oauth[0]; names must be unique"),
        ('via = ["up"]', 'via = ["up", "mx"]', 'route[0].via: must have "mx" first; the smart hosts after it take what direct delivery cannot'),
        ('via = ["up"]', "via = []", 'route[0].via: is empty; list smart hosts by name, or "mx" for direct delivery'),
        ("[[route]]", "[[route]]\ndomains = []", 'route[0].domains: is empty, so the route matches nothing; "*" matches every domain'),
        ("[[route]]", '[[route]]\nvia = ["up"]\n[[route]]', "route[1].name: 'default' is already the name of route[0]; names must be unique"),
        ("[[route]]", '[[smart_host]]\nname = "up"\nhost = "x"\n[[route]]', "smart_host[1].name: 'up' is already the name of smart_host[0]; names must be unique"),
        ("[[route]]", '[[smart_host]]\nname = "mx"\nhost = "x"\n[[route]]', 'smart_host[1].name: "mx" means direct delivery in a route; choose another name'),
        ("[[listener]]", '[[listener]]\nname = "mesh"', "listener[0].name: 'mesh' is reserved for the node's own service; choose another name"),
        ("[[listener]]", '[[listener]]\nname = "metrics"', "listener[0].name: 'metrics' is reserved for the node's own service; choose another name"),
        # addresses
        ("[node]", "[mesh]\nlisten = 'localhost:25'\n[node]", "mesh.listen: 'localhost:25' is not an IP address with a port; write it like 127.0.0.1:25 or [2001:db8::1]:25"),
        ("[node]", "[mesh]\nlisten = '::1:25'\n[node]", "mesh.listen: '::1:25' is not an IP address with a port; write it like 127.0.0.1:25 or [2001:db8::1]:25"),
        ("[node]", "[admin]\nlisten = 'here'\n[node]", "admin.listen: 'here' is not an IP address with a port; write it like [2001:db8::1]:25 or unix:PATH"),
        ("[node]", "[admin]\nlisten = 'unix:'\n[node]", 'admin.listen: "unix:" names no path; the default is "unix:admin.sock", in node.data_dir'),
        ("[node]", "[metrics]\nlisten = '9427'\n[node]", "metrics.listen: '9427' is not an IP address with a port; write it like 127.0.0.1:25 or [2001:db8::1]:25"),
        ("[node]", "[metrics]\nlisten = '127.0.0.1:7925'\n[node]", "metrics.listen: 127.0.0.1:7925 is already used by mesh.listen"),
        ("[node]", "[mesh]\nlisten = '127.0.0.1:7946'\n[node]", "mesh.listen: 127.0.0.1:7946 is already used by gossip.listen"),
        ("[node]", "[gossip]\nlisten = '0.0.0.0:1'\n[node]", "gossip.advertise: is required when gossip.listen is 0.0.0.0:1: the HOST:PORT at which peers reach this node"),
        ("[node]", "[mesh]\nadvertise = 'relay'\n[node]", "mesh.advertise: 'relay' is not HOST:PORT"),
        ("[node]", "[gossip]\njoin = ['relay']\n[node]", "gossip.join[0]: 'relay' is not HOST:PORT"),
        # listeners
        ("[[listener]]", '[[listener]]\ntls = "starttls"', 'listener[0].certificate: is required with tls = "starttls": a PEM file'),
        ("[[listener]]", '[[listener]]\ncertificate = "node.crt"', 'listener[0].tls: is "none", so the certificate would not be used; set "starttls" or "implicit"'),
        ("[[listener]]", '[[listener]]\nkey = "node.key"', "listener[0].key: has no effect without certificate"),
        ("[[listener]]", "[[listener]]\nauth_any_password = true", 'listener[0].auth_any_password: needs TLS, because passwords are not accepted unencrypted; set tls = "starttls", or list old devices in legacy_networks'),
        ("[[listener]]", '[[listener]]\nauth_users = "node.crt"', 'listener[0].auth_users: needs TLS, because passwords are not accepted unencrypted; set tls = "starttls", or list old devices in legacy_networks'),
        ("[[listener]]", '[[listener]]\nrelay_domains = ["*"]', 'listener[0].relay_domains: "*" would make this an open relay; list your own domains, or trusted clients in allow_networks'),
        # smart hosts
        ("[[smart_host]]", '[[smart_host]]\nuser = "u"', "smart_host[0].password_file: is required with user: a file that holds nothing but the password"),
        ("[[smart_host]]", '[[smart_host]]\npassword_file = "ca.crt"', "smart_host[0].user: is required with password_file"),
        ("[[smart_host]]", '[[smart_host]]\nuser = "u"\npassword_file = "ca.crt"\ntls = "none"', 'smart_host[0].tls: is "none", so the password would be sent unencrypted; set "starttls" or "implicit"'),
        ("[[smart_host]]", '[[smart_host]]\ntls_ca = "ca.crt"', 'smart_host[0].tls_ca: has no effect with tls = "opportunistic"; only "starttls" and "implicit" verify the certificate with it'),
        ('host = "smtp', 'protocol = "lmtp"\nhost = "smtp', "smart_host[0].port: must not be 25 with LMTP (RFC 2033 section 5); mail stores often listen on 24"),
        ("[[smart_host]]", '[[smart_host]]\nprotocol = "lmtp"\nsocket = "/run/lmtp"', "smart_host[0].socket: cannot be combined with host"),
        ("[[smart_host]]", "[[smart_host]]\nsize_bytes_max = 9", "smart_host[0].size_bytes_max: must be 0 (no limit) or at least 65536, which every server accepts, not 9"),
        ("[[smart_host]]", "[[smart_host]]\nreserve = 1", "smart_host[0].reserve: must be at least 0 and at most 0.9, not 1"),
        # policies
        ("[node]", '[node]\ntags = ["EU"]', "node.tags[0]: 'EU' is not a tag; use up to 32 of a-z 0-9 . _ - and begin with a letter or digit"),
        ("[[route]]", '[[route]]\nrequire_tags = ["eu"]\nforbid_tags = ["eu"]', "route[0].forbid_tags: eu is in require_tags as well"),
        ("[[route]]", '[[route]]\nrequire_tags = ["eu"]\ntransit = false', "route[0]: no host of this node meets the policy, and transit = false rules out other nodes: up: require_tags eu: it lacks eu"),
        ("[[route]]", '[[route]]\ntls_min = "verified"\ntransit = false', "route[0]: no host of this node meets the policy, and transit = false rules out other nodes: up: tls_min verified: it promises none"),
        ("[[route]]", '[[route]]\ntls_min = "strong"', "route[0].tls_min: must be one of 'none', 'encrypted' or 'verified', not 'strong'"),
        ('via = ["up"]', 'via = ["mx"]\nforbid_tags = ["us"]\nrequire_tags = ["eu"]\ntransit = false', "route[0]: no host of this node meets the policy, and transit = false rules out other nodes: mx: require_tags eu: it lacks eu"),
        ("[node]", "[admin]\nadvertise = 'relay'\n[node]", "admin.advertise: 'relay' is not HOST:PORT"),
        # the rest
        ("[node]", "[queue]\nretry_first_s = 10\nretry_max_s = 5\n[node]", "queue.retry_first_s: must not be greater than queue.retry_max_s"),
        ("[node]", "[router]\nlogin_first_s = 10\nlogin_max_s = 5\n[node]", "router.login_first_s: must not be greater than router.login_max_s"),
        ("[node]", '[queue]\nstore = "mysql://a@b/c"\n[node]', "queue.store: is not a database URL; write postgresql://USER@HOST/DATABASE"),
        ("[node]", '[queue]\nstore = "postgresql://a:b@c/d"\n[node]', "queue.store: contains a password; write it to a file and name that in queue.store_password_file"),
        ("[node]", '[queue]\nstore = "postgresql://a@c/d?password=b"\n[node]', "queue.store: contains a password; write it to a file and name that in queue.store_password_file"),
        ("[node]", '[queue]\nstore_password_file = "ca.crt"\n[node]', "queue.store: is required with store_password_file"),
        ("[node]", '[queue]\nstore = "postgresql://a@c/d"\ncopies = 2\n[node]', "queue.copies: is for queues in data_dir: with queue.store the database has the mail"),
        ("[node]", "[queue]\nlifetime_s = 60\n[node]", "queue.retry_max_s: must not be greater than queue.lifetime_s: mail would expire before its next attempt"),
        ("[node]", '[cluster]\nkey = "no.key"\n[node]', "cluster.key: no.key: No such file or directory; `smtpmesh init` creates it"),
        ("[[smart_host]]", '[[smart_host]]\nuser = "u"\npassword_file = "no"', "smart_host[0].password_file: no: No such file or directory"),
    ],
)  # fmt: skip
@pytest.mark.rfc("2033 5", "6531 3.7.1b")
def test_a_mistake_is_one_sentence_with_key_and_way_out(node: Path, before: str, after: str, expected: str) -> None:
    assert before in GOOD
    assert mistakes(node, GOOD.replace(before, after, 1)) == [expected]


def test_the_commented_example_loads_and_only_its_closed_listener_is_doubtful(node: Path) -> None:
    assert warnings(node, EXAMPLE.read_text("utf-8")) == [
        "listener smtp (127.0.0.1:2525) accepts no mail: set allow_networks, relay_domains or auth_users"
    ]


@pytest.mark.parametrize("listen", ["", "127.0.0.1:9427", "[::1]:9427"])
def test_metrics_on_loopback_cause_no_warning(node: Path, listen: str) -> None:
    assert warnings(node, f'{GOOD}[metrics]\nlisten = "{listen}"\n') == []


def test_a_policy_that_only_other_relays_can_meet_causes_a_warning(node: Path) -> None:
    asked = GOOD.replace("[[route]]", '[[route]]\nrequire_tags = ["eu"]\nforbid_tags = ["us"]')
    assert warnings(node, asked) == [
        "mail of route default can leave through other nodes only, because no host of this node meets the route's "
        "policy: up: require_tags eu: it lacks eu"
    ]
    tagged = asked.replace("[[smart_host]]", '[[smart_host]]\ntags = ["eu"]')
    assert warnings(node, tagged) == []
    direct = GOOD.replace('via = ["up"]', 'via = ["mx"]\nrequire_tags = ["eu"]').replace("[[smart_host]]", "", 1)
    direct = direct.replace('name = "up"\nhost = "smtp.example.net"', "")
    assert len(warnings(node, direct)) == 1
    assert warnings(node, direct.replace('name = "a"', 'name = "a"\ntags = ["eu"]')) == []


def test_a_tls_floor_is_met_by_a_host_that_verifies(node: Path) -> None:
    floor = GOOD.replace("[[route]]", '[[route]]\ntls_min = "verified"\ntransit = false')
    assert warnings(node, floor.replace("[[smart_host]]", '[[smart_host]]\ntls = "starttls"')) == []


@pytest.mark.parametrize("transit", ["true", "false"])
def test_direct_delivery_keeps_whatever_floor_the_route_sets(node: Path, transit: str) -> None:
    direct = GOOD.replace('via = ["up"]', f'via = ["mx"]\ntls_min = "verified"\ntransit = {transit}')
    assert warnings(node, direct) == ["smart host up is not used by any route"]


def test_a_listener_size_limit_above_that_of_all_exits_causes_a_warning(node: Path) -> None:
    limited = GOOD.replace("[[smart_host]]", "[[smart_host]]\nsize_bytes_max = 1000000")
    assert warnings(node, limited) == [
        "listener smtp accepts 997952 bytes at most, because no host takes larger messages"
    ]
    assert warnings(node, limited.replace("[[listener]]", "[[listener]]\nsize_bytes_max = 900000")) == []


def test_operators_without_a_network_admin_address_cause_a_warning(node: Path) -> None:
    text = GOOD + '[admin]\noperators = ["ops"]\n'
    assert warnings(node, text) == [
        "admin.operators has no effect with admin.listen unix:admin.sock: only network callers show certificates"
    ]
    assert len(warnings(node, text + 'listen = "127.0.0.1:7947"\n')) == 1
    assert warnings(node, text + 'listen = "192.0.2.1:7947"\n') == []


def test_a_trusted_remote_resolver_and_an_unused_tls_rule_cause_warnings(node: Path) -> None:
    assert warnings(node, GOOD + '[dns]\nservers = ["127.0.0.1:5353", "::1"]\ntrust_ad = true\n') == []
    assert warnings(node, GOOD + '[dns]\nservers = ["192.0.2.53"]\ntrust_ad = true\n') == [
        "dns.trust_ad: anyone on the network path to 192.0.2.53 can forge the records that DANE relies on; "
        "use a resolver on this machine"
    ]
    assert warnings(node, GOOD + "[dns]\ntrust_ad = true\n") == [
        "dns.trust_ad applies to the resolvers of /etc/resolv.conf: name your validating ones in dns.servers"
    ]
    assert warnings(node, GOOD + '[[tls]]\ndomains = ["a.test"]\nlevel = "verified"\n') == [
        '[[tls]] for a.test has no effect: no route delivers directly (via = ["mx"])'
    ]


def test_the_good_configuration_is_good(node: Path) -> None:
    assert warnings(node, GOOD) == []


def test_all_mistakes_come_at_once(node: Path) -> None:
    text = GOOD.replace('name = "a"', 'nmae = "a"').replace('via = ["up"]', 'via = ["down"]')
    assert mistakes(node, f'{text}[gossip]\njoin = ["x"]\n[queue]\nretry_first_s = 0\n[log]\nlevel = "loud"\n') == [
        "node.name: is required",
        "node.nmae: unknown key; did you mean name?",
        "queue.retry_first_s: must be greater than 0, not 0",
        "log.level: must be one of 'debug', 'info', 'warning' or 'error', not 'loud'",
        "route[0].via: no [[smart_host]] is named 'down'; known names: up",
        "gossip.join[0]: 'x' is not HOST:PORT",
    ]


def test_follow_on_errors_of_a_mistake_are_not_reported(node: Path) -> None:
    text = GOOD.replace('name = "up"', 'name = "u p"').replace(
        "[[listener]]", '[[listener]]\nauth_users = "x"\ntls = "x"'
    )
    assert mistakes(node, text) == [
        "listener[0].tls: must be one of 'none', 'starttls' or 'implicit', not 'x'",
        "smart_host[0].name: 'u p' is not a name; use at most 63 letters, digits, dots, dashes and underscores",
    ]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ('allow_networks = ["127.0.0.0/8"]', "", "listener smtp (127.0.0.1:2525) accepts no mail: set allow_networks, relay_domains or auth_users"),
        ('["127.0.0.0/8"]', '["0.0.0.0/0"]', "listener smtp (127.0.0.1:2525) is an open relay: allow_networks contains every address"),
        ('[[listener]]\nallow_networks = ["127.0.0.0/8"]', "", "listener smtp (127.0.0.1:2525) accepts no mail: set allow_networks, relay_domains or auth_users"),
        ("[[smart_host]]", '[dsn]\nauthor = "a@b.test"\n[[smart_host]]\ntls = "opportunistic"\nuser = "u"\npassword_file = "ca.crt"', 'smart host up: with tls = "opportunistic" any server that answers gets the password; "starttls" and "implicit" verify the server first'),
        ("[node]", "[[smart_host]]\nname = 'x'\nhost = 'x'\n[node]", "smart host x is not used by any route"),
        ("[[route]]", '[[route]]\nname = "all"\nvia = ["up"]\n[[route]]', "route default never matches *: route all matches it first"),
    ],
)  # fmt: skip
def test_a_doubtful_configuration_runs_with_a_warning(node: Path, before: str, after: str, expected: str) -> None:
    assert warnings(node, GOOD.replace(before, after, 1)) == [expected]


def test_no_listener_at_all_is_a_warning(node: Path) -> None:
    text = "listener = []\n" + GOOD.replace('[[listener]]\nallow_networks = ["127.0.0.0/8"]', "")
    assert warnings(node, text) == ["there is no [[listener]]: this node accepts mail from peers only"]


def test_domains_are_compared_in_lower_case(node: Path) -> None:
    path = node / "node.toml"
    path.write_text(GOOD.replace("[[route]]", '[[route]]\ndomains = ["Example.ORG", "*.Example.ORG"]'))
    assert load_configuration(path)[0].route[0].domains == ("example.org", "*.example.org")


def test_paths_are_relative_to_the_file(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (node / "node.toml").write_text(GOOD)
    monkeypatch.chdir("/")
    settings, _ = load_configuration(node / "node.toml")
    assert settings.node.data_dir == node / "data"
    assert settings.cluster.key == node / "node.key"


def test_a_question_needs_no_readable_files(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(GOOD)
    assert load_configuration(tmp_path / "node.toml", files=False)[0].node.name == "a"


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"a = [", "is not valid TOML: Invalid value (at end of document)"),
        (b"a = '\xff'", "is not UTF-8: line 1 has the byte 0xFF; save it as UTF-8"),
        (None, "there is no such file; `smtpmesh init FOLDER` creates one, `--config FILE` selects another"),
    ],
)
def test_a_file_that_cannot_be_read_says_why(tmp_path: Path, content: bytes | None, expected: str) -> None:
    path = tmp_path / "node.toml"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigurationError) as caught:
        load_configuration(path)
    assert str(caught.value) == f"{path}: {expected}"
