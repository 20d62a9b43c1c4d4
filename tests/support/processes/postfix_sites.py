"""Configurations of Postfix for the differential test of `smtpmesh import postfix`, each with its messages.

The addresses, names and servers that they use are those of `postfix_trial.py`.
"""

from dataclasses import replace
from pathlib import Path

from tests.support.processes.postfix_trial import INSIDE, RELAY, SENDMAIL, STRANGER, Probe, Site

LOCAL = "127.0.0.1"
RELAY_ONLY = "compatibility_level = 3.6\nmydestination =\nmynetworks = 127.0.0.0/8, 10.1.0.0/16\n"
ATTEMPTS = (
    Probe(STRANGER, "a@far.test", "b@other.test"),
    Probe(STRANGER, "a@corp.test", "b@other.test"),
    Probe(STRANGER, "", "b@far.test"),
    Probe(STRANGER, "a@far.test", "b%other.test@corp.test"),
    Probe(STRANGER, "a@far.test", "b@corp.test.other.test"),
)
"""Attempts to relay, which every site gets."""

PROVIDER = Site(
    """\
compatibility_level = 3.6
mydestination =
office = 10.2.0.0/16
mynetworks = !10.1.0.66 $config_directory/networks ${office?{$office}:{0.0.0.0/0}} cidr:$config_directory/more
relayhost = provider.test:submission
smtp_tls_security_level = encrypt
smtp_sasl_auth_enable = yes
smtp_sasl_tls_security_options = noanonymous
smtp_sasl_password_maps = hash:$config_directory/passwords
smtp_sender_dependent_authentication = yes
sender_dependent_relayhost_maps = hash:$config_directory/by_sender
smtp_helo_name = out.corp.test
smtp_bind_address = 192.0.2.7
recipient_delimiter = +
message_size_limit = 20000
""",
    (
        *ATTEMPTS,
        Probe(INSIDE, "a@corp.test", "b@far.test c@other.test"),
        Probe("10.1.0.66", "a@corp.test", "b@far.test"),
        Probe("10.1.9.1", "a@corp.test", "b@far.test"),
        Probe("10.2.3.4", "", "b@far.test"),
        Probe("10.3.0.1", "a@corp.test", "b@far.test"),
        Probe(INSIDE, "news@corp.test", "b@far.test"),
        Probe(INSIDE, "news+june@corp.test", "b@far.test"),
        Probe(INSIDE, "ann@shop.test", "b@far.test"),
        Probe(INSIDE, "boss@shop.test", "b@far.test"),
        Probe(INSIDE, "a@corp.test", "b@far.test", size_bytes=30_000),
        Probe(INSIDE, "a@corp.test", "b@far.test", "Bcc: secret@far.test"),
    ),
    {
        "networks": "# servers\n!10.1.9.0/24\n10.1.0.0/16, [::1]/128\n",
        "more": "10.3.0.0/24 OK\n",
        "passwords": "provider.test:submission relay:pass:word\nnews@corp.test news:second\n@shop.test shop:third\n",
        "by_sender": "@shop.test [hop1.test]:587\nboss@shop.test [hop2.test]\n",
    },
)

GATEWAY = Site(
    RELAY_ONLY
    + """\
relay_domains = !lab.corp.test, corp.test, !old.branch.test, hash:$config_directory/domains, .dotted.test
relay_recipient_maps = hash:$config_directory/recipients
relay_transport = relay:[hop1.test]
transport_maps = hash:$config_directory/transport
smtpd_relay_restrictions = permit_mynetworks reject_unauth_destination
smtp_tls_security_level = may
smtp_tls_policy_maps = hash:$config_directory/tls
recipient_delimiter = +
slow_destination_concurrency_limit = 1
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "ann@corp.test nobody@corp.test ann+x@corp.test"),
        Probe(STRANGER, "a@far.test", "bob@eu.corp.test"),
        Probe(STRANGER, "a@far.test", "any@branch.test"),
        Probe(STRANGER, "a@far.test", "any@new.branch.test"),
        Probe(STRANGER, "a@far.test", "any@old.branch.test"),
        Probe(STRANGER, "a@far.test", "any@a.dotted.test"),
        Probe(INSIDE, "ann@corp.test", "b@far.test"),
        Probe(INSIDE, "ann@corp.test", "b@other.test b@sub.other.test"),
        Probe(INSIDE, "ann@corp.test", "b@partner.test b@x.partner.test b@direct.partner.test"),
        Probe(INSIDE, "ann@corp.test", "b@nowhere.test"),
        Probe(INSIDE, "ann@corp.test", "b@lab.corp.test"),
        Probe(INSIDE, "ann@corp.test", "nobody@corp.test"),
    ),
    {
        "domains": "branch.test OK\n",
        "recipients": "".join(
            f"{key} OK\n"
            for key in (
                *("ann@corp.test", "bob@eu.corp.test", "@branch.test"),
                *("@new.branch.test", "@old.branch.test", "@a.dotted.test"),
            )
        ),
        "transport": "branch.test lmtp:[hop2.test]\npartner.test smtp:provider.test\n.partner.test :[hop7.test]:587\n"
        "other.test slow:\ndirect.partner.test smtp:far.test\neu.corp.test :\n",
        "tls": "far.test none\n[hop1.test] encrypt\n",
    },
    master="slow unix - - n - - smtp\n",
)

PATTERNS = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
smtpd_client_restrictions = cidr:$config_directory/clients
smtpd_sender_restrictions = check_sender_access regexp:$config_directory/senders
transport_maps = regexp:$config_directory/by_pattern, hash:$config_directory/transport
sender_canonical_maps = regexp:$config_directory/canonical
local_header_rewrite_clients = permit_mynetworks
""",
    (
        *ATTEMPTS,
        Probe("203.0.113.200", "a@far.test", "b@corp.test"),
        Probe(STRANGER, "spam42@far.test", "b@corp.test"),
        Probe(STRANGER, "slow@far.test", "b@corp.test"),
        Probe(STRANGER, "a@far.test", "ticket-17@corp.test b@corp.test"),
        Probe(STRANGER, "a@far.test", "moved@corp.test noreply@corp.test"),
        Probe(STRANGER, "a@far.test", "gone@corp.test"),
        Probe(INSIDE, "www@web3.corp.test", "b@far.test", "From: Web <www@web3.corp.test>"),
        Probe(STRANGER, "www@web3.corp.test", "b@corp.test", "From: Web <www@web3.corp.test>"),
        Probe(INSIDE, "a@corp.test", "b@other.test"),
        Probe(INSIDE, "a@corp.test", "b@sub.other.test"),
    ),
    {
        "clients": "203.0.113.128/25 REJECT not from there\n",
        "senders": "/^spam[0-9]+@/ REJECT\n/^slow@(.*)/ 450 4.7.1 later, $1\n",
        "by_pattern": "/^ticket-[0-9]+@corp\\.test$/ smtp:[hop2.test]:587\n",
        "transport": "moved@corp.test lmtp:[hop7.test]\nnoreply@corp.test discard:\ngone@corp.test error:5.1.6 gone\n"
        "other.test smtp:\nsub.other.test slow:\n",
        "canonical": "/^(.+)@(web[0-9]+)\\.corp\\.test$/ ${1}-${2}@corp.test\n",
    },
    master="slow unix - - n - - smtp\n",
)

SANITY = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
smtpd_helo_required = yes
smtpd_helo_restrictions = permit_mynetworks, reject_invalid_hostname, reject_non_fqdn_helo_hostname
smtpd_sender_restrictions = reject_non_fqdn_sender, reject_unknown_sender_domain, warn_if_reject reject
smtpd_relay_restrictions =
smtpd_recipient_restrictions =
    reject_unknown_recipient_domain
    permit_mynetworks
    check_client_access hash:$config_directory/clients
    reject_unauth_destination
    # the block lists come last
    reject_rbl_client block.test=127.0.0.[2..4]
    reject_rhsbl_sender names.test
unknown_address_reject_code = 550
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "b@corp.test"),
        Probe(STRANGER, "a@nowhere.test", "b@corp.test"),
        Probe(STRANGER, "a@web1", "b@corp.test"),
        Probe(STRANGER, "a@far.test", "b@corp.test", helo="laptop"),
        Probe(INSIDE, "a@corp.test", "b@far.test b@nowhere.test", helo="laptop"),
        Probe(INSIDE, "a@nowhere.test", "b@far.test"),
        Probe(INSIDE, "root", "b@far.test"),
        Probe("203.0.113.66", "a@far.test", "b@corp.test"),
        Probe("203.0.113.67", "a@far.test", "b@corp.test"),
        Probe(STRANGER, "a@other.test", "b@corp.test"),
        Probe("172.16.5.1", "a@far.test", "b@other.test"),
        Probe("172.16.5.13", "a@far.test", "b@other.test"),
        Probe("172.16.50.1", "a@far.test", "b@other.test"),
    ),
    {"clients": "172.16.5 OK\n172.16.5.13 REJECT\n"},
)

POLICY = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
smtpd_restriction_classes = greylist, insiders_only
greylist = check_policy_service inet:127.0.0.1:10040
insiders_only = permit_mynetworks, reject
smtpd_recipient_restrictions = check_recipient_access hash:$config_directory/protected, permit_mynetworks, greylist
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "b@corp.test"),
        Probe(STRANGER, "grey@far.test", "b@corp.test postmaster@corp.test"),
        Probe(STRANGER, "black@far.test", "b@corp.test"),
        Probe(STRANGER, "tag@far.test", "b@corp.test"),
        Probe(STRANGER, "ok@far.test", "b@other.test"),
        Probe(INSIDE, "black@corp.test", "b@far.test"),
        Probe(STRANGER, "a@far.test", "all@corp.test b@corp.test"),
        Probe(INSIDE, "a@corp.test", "all@corp.test"),
        Probe(INSIDE, "a@corp.test", "b@far.test", port=2525),
        Probe("10.9.0.1", "a@corp.test", "b@far.test", port=2525),
        Probe("10.9.0.1", "a@corp.test", "b@far.test"),
        Probe(STRANGER, "a@far.test", "b@corp.test", port=2525),
    ),
    {"protected": "all@corp.test insiders_only\npostmaster@ OK\n"},
    master="2525 inet n - n - - smtpd -o mynetworks=10.9.0.0/24\n"
    "  -o { smtpd_relay_restrictions = permit_mynetworks, reject } -o smtpd_recipient_restrictions=\n",
)

HEADERS = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
header_checks = regexp:$config_directory/headers
smtp_header_checks = regexp:{ {/^X-Internal:/ IGNORE} }
always_bcc = archive@far.test
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "b@corp.test", "Subject: cheap pills"),
        Probe(STRANGER, "a@far.test", "b@corp.test", "Subject: very\n cheap\n pills"),
        Probe(STRANGER, "a@far.test", "b@corp.test", "X-Spam: drop"),
        Probe(STRANGER, "a@far.test", "b@corp.test", "X-Spam: hold"),
        Probe(STRANGER, "a@far.test", "b@corp.test", "X-Spam: no"),
        Probe(INSIDE, "a@corp.test", "b@far.test", "X-Mailer: old\nSubject: hello\nX-Internal: 7"),
        Probe(INSIDE, "a@corp.test", "b@far.test", "Subject: [test] hello\nPrecedence: bulk"),
        Probe(INSIDE, "a@corp.test", "b@far.test", "User-Agent: mutt\nSubject: cheap pills", port=587),
        Probe(INSIDE, "a@corp.test", "b@far.test", "User-Agent: mutt\nSubject: cheap pills", port=2525),
    ),
    {
        "headers": "/^Subject:.*cheap[[:space:]]+pills/ REJECT no pills\nif /^X-Spam:/\n/drop/ DISCARD\n/hold/ HOLD\n"
        "endif\n/^X-Mailer:/ IGNORE\n/^Subject: \\[test\\] (.*)/ REPLACE Subject: $1\n"
        "/^Precedence: (.*)/ PREPEND X-Kind: $1\n",
        "private": "/^User-Agent:/ IGNORE\n",
    },
    master="submission inet n - n - - smtpd -o cleanup_service_name=tidy\n"
    "tidy unix n - n - 0 cleanup -o header_checks=regexp:$config_directory/private\n"
    "2525 inet n - n - - smtpd -o receive_override_options=no_header_body_checks,no_address_mappings\n",
)

OLD_DEFAULTS = Site(
    """\
smtpd_recipient_restrictions = permit_mynetworks, reject_unauth_destination
myorigin = $mydomain
mydestination = $myhostname, localhost
mynetworks = 127.0.0.0/8 10.1.0.0/16
relayhost = [hop1.test]
alias_maps = hash:$config_directory/aliases
masquerade_domains = !keep.corp.test corp.test
smtp_generic_maps = hash:$config_directory/generic
recipient_delimiter = +
local_header_rewrite_clients = static:all
""",
    (
        *ATTEMPTS,
        Probe(INSIDE, "root", "ann", "From: root\nTo: ann"),
        Probe(INSIDE, "root@web1", "ann@web2", "From: Cron <root@web1>\nTo: ann@web2"),
        Probe(INSIDE, "a@x.keep.corp.test", "b@far.test", "From: a@x.keep.corp.test"),
        Probe(INSIDE, "app@corp.test", "old@far.test", "From: app@corp.test\nTo: old@far.test"),
        Probe(STRANGER, "a@far.test", "postmaster@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "team+x@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "unknown@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "b@below.relay.corp.test"),
        Probe(STRANGER, "a@far.test", "b@corp.test"),
    ),
    {
        "aliases": "postmaster: root\nroot: admin@far.test\nteam: ann@far.test,\n  bob@other.test\n",
        "generic": "app@corp.test noreply@far.test\nold@far.test new@far.test\n",
    },
)

SATELLITE = Site(
    RELAY_ONLY
    + """\
mydestination = $myhostname, localhost
relayhost = [hop1.test]
alias_maps = hash:$config_directory/aliases
recipient_delimiter = +
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "root@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "postmaster@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "daemon+x@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "unknown@relay.corp.test"),
        Probe(INSIDE, "a@far.test", "root b@far.test"),
        Probe(INSIDE, "a@far.test", "root@localhost"),
        Probe(INSIDE, "a@far.test", "left@relay.corp.test"),
    ),
    {"aliases": "postmaster: root\nroot: admin@far.test\nleft: unknown\ndaemon: root\n"},
)

FORWARDER = Site(
    RELAY_ONLY
    + """\
myorigin = corp.test
virtual_alias_domains = alias.test
virtual_alias_maps = hash:$config_directory/virtual, regexp:$config_directory/lists
virtual_mailbox_domains = corp.test
virtual_mailbox_maps = inline:{ann@corp.test=1, bob@corp.test=1}
virtual_transport = lmtp:inet:hop2.test:24
sender_canonical_maps = tcp:127.0.0.1:10001
sender_canonical_classes = envelope_sender
recipient_canonical_maps = hash:$config_directory/renamed
smtpd_reject_unlisted_sender = yes
smtpd_relay_restrictions = permit_mynetworks, reject_unauth_destination
recipient_delimiter = +
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "sue@alias.test"),
        Probe(STRANGER, "a@other.test", "sue+x@alias.test"),
        Probe(STRANGER, "a@far.test", "team@alias.test"),
        Probe(STRANGER, "a@far.test", "nobody@alias.test root@alias.test"),
        Probe(STRANGER, "a@far.test", "root@corp.test"),
        Probe(STRANGER, "a@far.test", "talk-list@alias.test"),
        Probe(STRANGER, "a@far.test", "ann@corp.test carl@corp.test"),
        Probe(STRANGER, "a@far.test", "robert@corp.test", "To: robert@corp.test"),
        Probe(LOCAL, "ann@corp.test", "robert@corp.test", "To: robert@corp.test"),
        Probe(RELAY, "ann@corp.test", "robert@corp.test", "To: robert@corp.test"),
        Probe(INSIDE, "ghost@corp.test", "b@far.test"),
    ),
    {
        "virtual": "sue@alias.test sue@other.test\nteam@alias.test sue@alias.test, ann\nroot ann\n",
        "lists": "/^(.+)-list@alias\\.test$/ $1@far.test\n",
        "renamed": "robert@corp.test bob@corp.test\n",
    },
)

FILTERED = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
transport_maps = inline:{corp.test=smtp:[hop2.test]}
content_filter = scan:[hop8.test]:587
""",
    (
        *ATTEMPTS,
        Probe(STRANGER, "a@far.test", "b@corp.test"),
        Probe(INSIDE, "a@corp.test", "b@far.test b@corp.test"),
        Probe(LOCAL, "a@far.test", "b@corp.test", port=10025),
        Probe(LOCAL, "a@corp.test", "b@far.test", port=10025),
        Probe(INSIDE, "a@corp.test", "b@far.test", port=10025),
        Probe(STRANGER, "a@far.test", "b@corp.test", port=10025),
    ),
    master="scan unix - - n - 2 smtp -o smtp_helo_name=scan.corp.test\n"
    "10025 inet n - n - - smtpd -o content_filter= -o mynetworks=127.0.0.0/8\n"
    "  -o smtpd_client_restrictions=permit_mynetworks,reject\n",
)

CLOSED = Site(
    RELAY_ONLY
    + """\
mydestination = $myhostname
local_transport = error:no local delivery
default_transport = error:no mail to the internet
relay_domains = corp.test
relay_transport = relay:[hop1.test]
virtual_alias_maps = inline:{root@relay.corp.test=admin@corp.test}
""",
    (
        *ATTEMPTS,
        Probe(INSIDE, "a@corp.test", "b@far.test"),
        Probe(INSIDE, "a@corp.test", "b@corp.test b@far.test"),
        Probe(INSIDE, "a@corp.test", "root@relay.corp.test"),
        Probe(INSIDE, "a@corp.test", "daemon@relay.corp.test"),
        Probe(STRANGER, "a@far.test", "b@eu.corp.test"),
    ),
)

UNTRANSLATABLE = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
smtpd_relay_restrictions = permit_mynetworks, check_sender_access inline:{friend@far.test=OK}, reject_unauth_destination
smtpd_recipient_restrictions = permit_mynetworks, check_sender_mx_access cidr:{ {198.51.100.5 REJECT} }
""",
    (
        *ATTEMPTS,
        Probe(INSIDE, "a@corp.test", "b@far.test"),
        Probe(STRANGER, "friend@far.test", "b@other.test", differs="smtpd_relay_restrictions"),
        Probe(STRANGER, "a@far.test", "b@corp.test", differs="smtpd_recipient_restrictions"),
        Probe(STRANGER, "a@other.test", "b@corp.test", differs="smtpd_recipient_restrictions"),
        Probe(INSIDE, "a@corp.test", "b@far.test", port=2525, differs="master.cf strict/unix -o body_checks"),
    ),
    master="2525 inet n - n - - smtpd -o cleanup_service_name=strict\n"
    "strict unix n - n - 0 cleanup -o { body_checks = regexp:{ {/virus/ REJECT} } }\n",
    not_taken=(
        *("smtpd_relay_restrictions", "smtpd_recipient_restrictions"),
        "master.cf strict/unix -o body_checks",
    ),
)

OWN_MAIL = Site(
    RELAY_ONLY
    + """\
relayhost = [hop1.test]
relay_domains = corp.test
virtual_alias_maps = inline:{root@relay.corp.test=ops@far.test, www@relay.corp.test=web@relay.corp.test}
sender_canonical_maps = inline:{cron@relay.corp.test=root@relay.corp.test}
smtp_generic_maps = inline:{@relay.corp.test=noreply@corp.test, old@far.test=new@other.test}
sender_dependent_relayhost_maps = inline:{root@relay.corp.test=[hop2.test]}
transport_maps = inline:{other.test=smtp:[hop5.test]}
smtp_header_checks = regexp:{ {/^From: Mail Delivery System (.*)/ REPLACE From: Relay $$1} }
""",
    (
        Probe(INSIDE, "root", "root", "From: root@relay.corp.test\nTo: root@relay.corp.test"),
        Probe(INSIDE, "a@corp.test", "www old@far.test"),
        Probe(INSIDE, "root", "missing@far.test"),
        Probe(INSIDE, "cron", "missing@far.test b@far.test"),
        Probe(INSIDE, "app", "missing@far.test"),
        Probe(INSIDE, "", "missing@far.test"),
        Probe(INSIDE, "root", "b@far.test", notify="NOTIFY=SUCCESS"),
        Probe(STRANGER, "a@far.test", "b@corp.test", notify="NOTIFY=SUCCESS", port=2525),
    ),
    master="2525 inet n - n - - smtpd -o smtpd_discard_ehlo_keywords=silent-discard,dsn\n",
)

CONTAINER = Site(
    """\
compatibility_level = 3.6
mydestination =
mynetworks = 10.1.0.0/16
relayhost = [hop1.test]
smtputf8_enable = no
smtp_header_checks = regexp:$config_directory/outgoing
transport_maps = regexp:$config_directory/transport
""",
    (
        *ATTEMPTS,
        Probe(INSIDE, "a@corp.test", "b@far.test", "X-Mailer: app"),
        Probe(INSIDE, "a@corp.test", "b@far.test", "Received: from x by y with ESMTP id 1; 1 Jan 2024 00:00 +0000"),
        Probe(INSIDE, "a@corp.test", "b@far.test", parameters="SMTPUTF8"),
        Probe(INSIDE, "a@corp.test", "b@far.test", parameters="BODY=8BITMIME"),
        Probe(INSIDE, "a@corp.test", "direct@far.test"),
        Probe(INSIDE, "a@corp.test", "direct@[198.51.100.7]"),
    ),
    {"outgoing": "/^Received:.*with ESMTP/ IGNORE\n/^X-Mailer:/ IGNORE\n", "transport": "/^direct@/ smtp:\n"},
)

DEBIAN = """\
smtpd_banner = $myhostname ESMTP $mail_name (Debian/GNU)
biff = no
append_dot_mydomain = no
readme_directory = no
compatibility_level = 3.6
smtpd_tls_cert_file = $config_directory/../hop.pem
smtpd_tls_key_file = $config_directory/../hop.pem
smtpd_tls_security_level = may
smtp_tls_CApath = /etc/ssl/certs
smtp_tls_security_level = may
smtp_tls_session_cache_database = btree:${data_directory}/smtp_scache
smtpd_relay_restrictions = permit_mynetworks permit_sasl_authenticated defer_unauth_destination
alias_maps = hash:$config_directory/aliases
alias_database = hash:$config_directory/aliases
mydestination = $myhostname, relay.corp.test, localhost.corp.test, , localhost
relayhost =
mynetworks = 127.0.0.0/8 [::ffff:127.0.0.0]/104 [::1]/128
mailbox_size_limit = 0
recipient_delimiter = +
inet_interfaces = loopback-only
"""
RHEL = """\
compatibility_level = 2
mail_owner = postfix
inet_interfaces = localhost
mydestination = $myhostname, localhost.$mydomain, localhost
unknown_local_recipient_reject_code = 550
alias_maps = hash:$config_directory/aliases
alias_database = hash:$config_directory/aliases
debug_peer_level = 2
debugger_command = PATH=/bin:/usr/bin ddd $daemon_directory/$process_name $process_id & sleep 5
sendmail_path = /usr/sbin/sendmail.postfix
mailq_path = /usr/bin/mailq.postfix
setgid_group = postdrop
html_directory = no
sample_directory = /usr/share/doc/postfix/samples
smtpd_tls_cert_file = $config_directory/../hop.pem
smtpd_tls_key_file = $config_directory/../hop.pem
smtpd_tls_security_level = may
smtp_tls_CApath = /etc/pki/tls/certs
smtp_tls_security_level = may
"""
LOGIN = """\
smtp_sasl_auth_enable = yes
smtp_sasl_security_options = noanonymous
smtp_sasl_password_maps = hash:$config_directory/passwords
smtp_tls_security_level = encrypt
"""
OWN_CA = "smtp_tls_CApath =\nsmtp_tls_CAfile = $config_directory/../hop.pem\n"
FOR_ALL_SENDERS = "sender_canonical_maps = regexp:{ {/.+/ app@corp.test} }\n"


def ordinary(
    main: str, relayhost: str = "", *more: Probe, bounces_differ: str = "", people: tuple[str, ...] = (), **files: str
) -> Site:
    """Return a distribution's default with what a provider's guide adds, and everyday mail by SMTP and `sendmail`."""
    probes = (
        Probe(STRANGER, "a@other.test", "b@far.test"),
        Probe(STRANGER, "a@other.test", "postmaster@relay.corp.test nosuch@relay.corp.test"),
        Probe(LOCAL, "a@other.test", "b@far.test c@other.test", "Bcc: c@other.test"),
        Probe(LOCAL, "root", "root", "From: root"),
        Probe(LOCAL, "a@other.test", "nobody@localhost", differs="mydestination"),
        Probe(LOCAL, "root", "missing@far.test b@far.test", differs=bounces_differ),
        Probe(SENDMAIL, "", "root b@far.test"),
        Probe(SENDMAIL, "a@other.test", "nosuch other@localhost missing@far.test b@far.test", differs=bounces_differ),
        *more,
    )
    files = {"aliases": "postmaster: root\nroot: admin@far.test\n", "passwords": f"{relayhost} ann:secret\n", **files}
    probes = tuple(replace(probe, server=LOCAL) for probe in probes)
    not_taken = ["mydestination"] if people else []
    main += f"relayhost = {relayhost}\n"
    return Site(main, probes, files, not_taken=not_taken, people=people, is_ordinary=not people)


ORDINARY = {
    "debian": ordinary(DEBIAN),
    "debian-smarthost": ordinary(DEBIAN + 'mailbox_command = procmail -a "$EXTENSION"\n', "[hop1.test]"),
    "rhel": ordinary(RHEL, aliases="mailer-daemon: postmaster\npostmaster: root\nbin: root\nroot: admin@far.test\n"),
    "rhel-smarthost": ordinary(RHEL + "smtp_use_tls = yes\nsmtp_tls_enforce_peername = no\n", "provider.test"),
    "ses": ordinary(
        DEBIAN + LOGIN + "smtp_use_tls = yes\nsmtp_tls_note_starttls_offer = yes\n",
        "[email-smtp.eu-west-1.amazonaws.com]:587",
    ),
    "ses-secure": ordinary(RHEL + LOGIN + OWN_CA + "smtp_tls_security_level = secure\n", "[hop2.test]:587"),
    "ses-rate": ordinary(
        DEBIAN + LOGIN + "smtp_destination_concurrency_limit = 2\nsmtp_extra_recipient_limit = 10\n"
        "maximal_queue_lifetime = 2d\nbounce_queue_lifetime = 1d\n",
        "[email-smtp.us-east-1.amazonaws.com]:25",
    ),
    "sendgrid": ordinary(
        DEBIAN + LOGIN + "smtp_sasl_tls_security_options = noanonymous\nheader_size_limit = 4096000\n",
        "[smtp.sendgrid.net]:587",
    ),
    "sendgrid-static": ordinary(
        RHEL + LOGIN + "smtp_sasl_password_maps = static:apikey:SG.key\nsmtp_tls_security_level = may\n",
        "[smtp.sendgrid.net]:587",
    ),
    "gmail": ordinary(
        DEBIAN + LOGIN + "smtp_sasl_security_options =\nsmtp_sasl_mechanism_filter = plain\n"
        "smtp_tls_policy_maps = hash:$config_directory/tls\nsmtp_tls_security_level = may\n",
        "[smtp.gmail.com]:587",
        tls="[smtp.gmail.com]:587 encrypt\n",
    ),
    "gmail-465": ordinary(DEBIAN + LOGIN + OWN_CA + "smtp_tls_wrappermode = yes\n", "[hop2.test]:465"),
    "gmail-relay": ordinary(
        DEBIAN + "sender_bcc_maps = inline:{boss@corp.test=sent@far.test}\n"
        "recipient_bcc_maps = inline:{@lab.corp.test=seen@far.test}\n"
        "sender_canonical_maps = inline:{chief@corp.test=boss@corp.test}\n",
        "[smtp-relay.gmail.com]:587",
        Probe(LOCAL, "boss+x@corp.test", "b@far.test b@lab.corp.test"),
        Probe(SENDMAIL, "chief@corp.test", "b@far.test"),
    ),
    "m365": ordinary(
        DEBIAN + LOGIN + "smtp_always_send_ehlo = yes\nsmtp_generic_maps = hash:$config_directory/generic\n",
        "[smtp.office365.com]:587",
        generic="root@relay.corp.test app@corp.test\n",
    ),
    "m365-one-sender": ordinary(
        DEBIAN + LOGIN + FOR_ALL_SENDERS + "sender_canonical_classes = envelope_sender, header_sender\n"
        "smtp_header_checks = regexp:{ {/^From:.*/ REPLACE From: app@corp.test} }\n",
        "[smtp.office365.com]:587",
        bounces_differ="sender_canonical_maps",
    ),
    "m365-connector": (
        ordinary(
            RHEL + "smtp_tls_security_level = encrypt\nvirtual_alias_domains = shop.test\n"
            "virtual_alias_maps = inline:{sales@shop.test=ann@far.test}\n",
            "[corp-test.mail.protection.outlook.com]:25",
            Probe(SENDMAIL, "a@other.test", "sales@shop.test nosuch@shop.test nosuch"),
        )
    ),
}
"""Set-ups that must import with exit code 0, and leave `health` OK."""

MAILBOXES = ordinary(
    DEBIAN,
    "[hop1.test]",
    Probe(SENDMAIL, "a@other.test", "ann ann+x nosuch"),
    Probe(SENDMAIL, "a@other.test", "root nosuch missing@far.test"),
    people=("ann",),
)

SITES = {
    **ORDINARY,
    "mailboxes": MAILBOXES,
    "provider": PROVIDER,
    "gateway": GATEWAY,
    "patterns": PATTERNS,
    "sanity": SANITY,
    "policy": POLICY,
    "headers": HEADERS,
    "old-defaults": OLD_DEFAULTS,
    "satellite": SATELLITE,
    "forwarder": FORWARDER,
    "filtered": FILTERED,
    "closed": CLOSED,
    "container": CONTAINER,
    "own-mail": OWN_MAIL,
    "untranslatable": UNTRANSLATABLE,
}

EVERYDAY = (
    Probe(LOCAL, "a@other.test", "b@far.test"),
    Probe(LOCAL, "a@other.test", "b@far.test c@other.test", "Subject: hello\nX-Mailer: app\nBcc: c@other.test"),
    Probe(LOCAL, "root", "root", "From: root (Cron Daemon)\nTo: root"),
    Probe(LOCAL, "root@relay.corp.test", "root@relay.corp.test", "From: root@relay.corp.test"),
    Probe(LOCAL, "a@other.test", "postmaster@localhost"),
    Probe(LOCAL, "a@other.test", "missing@far.test b@far.test"),
    Probe(LOCAL, "root", "missing@far.test"),
    Probe(LOCAL, "root@relay.corp.test", "missing@far.test"),
    Probe(LOCAL, "", "missing@far.test"),
    Probe(LOCAL, "a@other.test", "b@far.test", notify="NOTIFY=SUCCESS"),
    Probe(INSIDE, "a@other.test", "b@far.test"),
    Probe(STRANGER, "a@other.test", "b@far.test"),
    Probe(STRANGER, "a@other.test", "root@relay.corp.test"),
)
"""Ordinary mail, mail to root and mail that bounces, for a configuration about which nothing is known."""
FOR_FOREIGN = """
myhostname = relay.corp.test
inet_interfaces = 127.0.0.1
"""


def find_site(name: str) -> Site:
    """Return one of `SITES`, or the site in a folder with main.cf, its tables and perhaps master.cf."""
    if name in SITES:
        return SITES[name]
    files = {path.name: path.read_text() for path in Path(name).iterdir()}
    main, master = files.pop("main.cf"), files.pop("master.cf", "")
    probes = [replace(probe, server=LOCAL) for probe in EVERYDAY]
    return Site(main + FOR_FOREIGN, probes, files, master, is_foreign=True)
