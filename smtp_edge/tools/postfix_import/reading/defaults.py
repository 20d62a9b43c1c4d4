"""The defaults of the Postfix parameters that the import reads, for machines that have no `postconf` to ask.

They are those of Postfix 3.7. A parameter that is not listed has an empty default, or the import does not read it.
`myhostname`, `mydomain` and `mynetworks` depend on the machine.
"""

from collections.abc import Mapping


def _by_level(level: str, before: str, since: str) -> str:
    """Return the expression for a default that changed at a `compatibility_level`."""
    return f"${{{{$compatibility_level}} <level {{{level}}} ? {{{before}}} : {{{since}}}}}"


_NO = """
    always_add_missing_headers disable_dns_lookups smtp_enforce_tls smtp_sasl_auth_enable smtp_tls_wrappermode
    smtp_sender_dependent_authentication smtp_use_tls smtpd_enforce_tls smtpd_forbid_bare_newline smtpd_tls_auth_only
    smtpd_forbid_unauth_pipelining smtpd_reject_unlisted_sender smtpd_sasl_auth_enable smtpd_tls_req_ccert smtpd_use_tls
    smtpd_tls_wrappermode soft_bounce strict_7bit_headers strict_8bitmime strict_8bitmime_body strict_rfc821_envelopes
    strict_mime_encoding_domain allow_untrusted_routing postscreen_bare_newline_enable postscreen_pipelining_enable
    postscreen_non_smtp_command_enable
"""
_YES = "append_at_myorigin smtp_tls_enforce_peername smtpd_delay_reject smtpd_reject_unlisted_recipient"
_ZERO = """
    compatibility_level queue_minfree smtpd_client_connection_rate_limit smtpd_client_message_rate_limit
    smtpd_client_new_tls_session_rate_limit smtpd_client_recipient_rate_limit smtpd_client_auth_rate_limit
"""
DEFAULTS: Mapping[str, str] = {
    **dict.fromkeys(_NO.split(), "no"),
    **dict.fromkeys(_YES.split(), "yes"),
    **dict.fromkeys(_ZERO.split(), "0"),
    "2bounce_notice_recipient": "postmaster",
    "alias_maps": "hash:/etc/aliases, nis:mail.aliases",
    "anvil_rate_time_unit": "60s",
    "append_dot_mydomain": _by_level("1", "yes", "no"),
    "authorized_submit_users": "static:anyone",
    "canonical_classes": "envelope_sender, envelope_recipient, header_sender, header_recipient",
    "cleanup_service_name": "cleanup",
    "config_directory": "/etc/postfix",
    "data_directory": "/var/lib/postfix",
    "default_database_type": "hash",
    "default_transport": "smtp",
    "delay_warning_time": "0h",
    "forward_path": "$home/.forward${recipient_delimiter}${extension}, $home/.forward",
    "inet_interfaces": "all",
    "inet_protocols": "all",
    "lmtp_lhlo_name": "$myhostname",
    "lmtp_tcp_port": "24",
    "local_header_rewrite_clients": "permit_inet_interfaces",
    "local_recipient_maps": "proxy:unix:passwd.byname $alias_maps",
    "local_transport": "local:$myhostname",
    "mail_name": "Postfix",
    "masquerade_classes": "envelope_sender, header_sender, header_recipient",
    "maximal_queue_lifetime": "5d",
    "message_drop_headers": "bcc, content-length, resent-bcc, return-path",
    "message_size_limit": "10240000",
    "meta_directory": "/etc/postfix",
    "milter_default_action": "tempfail",
    "mime_header_checks": "$header_checks",
    "mydestination": "$myhostname, localhost.$mydomain, localhost",
    "mynetworks_style": _by_level("2", "subnet", "host"),
    "myorigin": "$myhostname",
    "nested_header_checks": "$header_checks",
    "notify_classes": "resource, software",
    "parent_domain_matches_subdomains": (
        "debug_peer_list,fast_flush_domains,mynetworks,permit_mx_backup_networks,qmqpd_authorized_clients,"
        "relay_domains,smtpd_access_maps"
    ),
    "postscreen_access_list": "permit_mynetworks",
    "postscreen_bare_newline_action": "ignore",
    "postscreen_blacklist_action": "ignore",
    "postscreen_denylist_action": "${postscreen_blacklist_action?{$postscreen_blacklist_action}:{ignore}}",
    "postscreen_dnsbl_action": "ignore",
    "postscreen_dnsbl_threshold": "1",
    "postscreen_greet_action": "ignore",
    "postscreen_greet_wait": "${stress?{2}:{6}}s",
    "postscreen_non_smtp_command_action": "drop",
    "postscreen_pipelining_action": "enforce",
    "propagate_unmatched_extensions": "canonical, virtual",
    "queue_directory": "/var/spool/postfix",
    "recipient_canonical_classes": "envelope_recipient, header_recipient",
    "reject_code": "554",
    "relay_domains": _by_level("2", "$mydestination", ""),
    "relay_domains_reject_code": "554",
    "relay_transport": "relay",
    "sender_canonical_classes": "envelope_sender, header_sender",
    "smtp_fallback_relay": "$fallback_relay",
    "smtp_helo_name": "$myhostname",
    "smtp_sasl_security_options": "noplaintext, noanonymous",
    "smtp_sasl_tls_security_options": "$smtp_sasl_security_options",
    "smtp_tcp_port": "smtp",
    "smtp_tls_eckey_file": "$smtp_tls_eccert_file",
    "smtp_tls_key_file": "$smtp_tls_cert_file",
    "smtp_tls_secure_cert_match": "nexthop, dot-nexthop",
    "smtp_tls_verify_cert_match": "hostname",
    "smtpd_client_connection_count_limit": "50",
    "smtpd_client_event_limit_exceptions": "${smtpd_client_connection_limit_exceptions:$mynetworks}",
    "smtpd_forbid_bare_newline_exclusions": "$mynetworks",
    "smtpd_relay_before_recipient_restrictions": _by_level("3.6", "no", "yes"),
    "smtpd_relay_restrictions": _by_level(
        "1", "", "permit_mynetworks, permit_sasl_authenticated, defer_unauth_destination"
    ),
    "smtpd_sasl_path": "smtpd",
    "smtpd_sasl_security_options": "noanonymous",
    "smtpd_sasl_tls_security_options": "$smtpd_sasl_security_options",
    "smtpd_sasl_type": "cyrus",
    "smtpd_service_name": "smtpd",
    "smtpd_tls_eckey_file": "$smtpd_tls_eccert_file",
    "smtpd_tls_key_file": "$smtpd_tls_cert_file",
    "smtputf8_enable": _by_level("1", "no", "yes"),
    "unknown_local_recipient_reject_code": "550",
    "unknown_relay_recipient_reject_code": "550",
    "unknown_virtual_alias_reject_code": "550",
    "unknown_virtual_mailbox_reject_code": "550",
    "virtual_alias_domains": "$virtual_alias_maps",
    "virtual_alias_maps": "$virtual_maps",
    "virtual_mailbox_domains": "$virtual_mailbox_maps",
    "virtual_transport": "virtual",
}

STANDARD_SERVICES = """\
smtp inet n - n - - smtpd
pickup unix n - n - - pickup
cleanup unix n - n - - cleanup
smtp unix - - n - - smtp
relay unix - - n - - smtp
lmtp unix - - n - - lmtp
local unix - n n - - local
virtual unix - n n - - virtual
"""
"""The services of a new installation that matter to the import, for copies without master.cf."""


def get_default(defaults: Mapping[str, str], name: str) -> str:
    """Return the default of a parameter. One of the LMTP client that is not listed is like that of the SMTP client."""
    if name in defaults or not name.startswith("lmtp_"):
        return defaults.get(name, "")
    return defaults.get(f"s{name[1:]}", "").replace("$smtp_", "$lmtp_")
