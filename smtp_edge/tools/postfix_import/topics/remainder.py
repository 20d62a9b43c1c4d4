"""Accounts for the parameters and services that no topic has translated.

One that only concerns how Postfix works inside is not needed. Any other is not taken, even if Postfix would ignore it,
because the import cannot tell a typing error from a parameter of a later version.
"""

import re
from fnmatch import fnmatchcase

from smtp_edge.tools.postfix_import.reading.defaults import get_default
from smtp_edge.tools.postfix_import.reading.machine import Machine
from smtp_edge.tools.postfix_import.reading.parameters import Parameters, label_service
from smtp_edge.tools.postfix_import.reading.syntax import Service
from smtp_edge.tools.postfix_import.report import Outcome

NOT_NEEDED = {
    "it concerns the installation of Postfix": """
        *_directory sendmail_path newaliases_path mailq_path openssl_path mail_owner setgid_group default_privs
        mail_name mail_version mail_release_date default_database_type alias_database *_environment multi_instance_*
        postmulti_* alternate_config_directories authorized_flush_users authorized_mailq_users berkeley_db_*
        lmdb_map_size proxy_read_maps proxy_write_maps *_service_name hash_queue_* cyrus_sasl_config_path
    """,
    "the node has its own log": """
        syslog_* maillog_file* debug_peer_* debugger_command *_tls_loglevel *_port_logging helpful_warnings
        smtp_tls_note_starttls_offer respectful_logging delay_logging_resolution_limit enable_long_queue_ids
        smtpd_log_access_permit_actions info_log_address_format
    """,
    "the node schedules deliveries and reuses connections by its own measurements": """
        default_process_limit max_idle max_use qmgr_* queue_run_delay in_flow_delay *_destination_concurrency_*
        initial_destination_concurrency *_initial_destination_concurrency *_delivery_slot* *_extra_recipient_limit
        default_recipient_* *_connection_cache_* *_connection_reuse* ipc_* daemon_timeout fast_flush_* *_time_limit
        smtp_*_timeout lmtp_*_timeout smtp_mx_*_limit smtp_address_preference smtp_host_lookup lmtp_host_lookup
        smtp_always_send_ehlo smtp_pix_* smtp_randomize_addresses transport_retry_time anvil_* milter_*_timeout
        smtpd_error_sleep_time smtpd_soft_error_limit smtpd_*_timeout smtpd_recipient_overshoot_limit
        postscreen_upstream_proxy_timeout postscreen_cache_* postscreen_*_ttl
        smtpd_policy_service_m* smtpd_proxy_options *_recipient_refill_* connection_cache_* smtp_sasl_auth_cache_*
        smtp_balance_inet_protocols smtp_skip_quit_response *_per_record_deadline *_per_request_deadline
    """,
    "no destination that uses it was taken": "*_destination_recipient_limit *_rate_delay",
    "the node uses TLS 1.2 or later, with the ciphers and session cache of its library": """
        tls_*_cipherlist tls_preempt_cipherlist tls_random_* tls_eecdh_* tls_ssl_options tls_daemon_random_bytes
        *_tls_*ciphers *_tls_*protocols *_tls_session_cache_* smtpd_tls_dh*_param_file smtpd_tls_eecdh_grade
        smtpd_tls_always_issue_session_ids tls_session_ticket_cipher tls_config_*
    """,
    "no connection uses it": """
        *_tls_CAfile *_tls_CApath *_tls_*cert_file *_tls_*key_file *_tls_chain_files *_tls_fingerprint_digest
        *_tls_*verifydepth smtpd_tls_ask_ccert smtp_tls_security_level smtp_use_tls smtp_sasl_*security_options
        smtp_sasl_mechanism_filter smtp_sasl_type smtp_sasl_auth_enable smtp_helo_name proxy_interfaces
        smtputf8_enable *_tls_enforce_peername *_tls_*_cert_match smtp_enforce_tls smtp_sasl_path tls_append_default_CA
    """,
    "it concerns the wording of replies or of the Received field": """
        smtpd_banner smtpd_reject_footer* show_user_unknown_table_name smtpd_tls_received_header postscreen_greet_banner
        smtpd_sasl_authenticated_header default_rbl_reply rbl_reply_maps header_from_format
    """,
    "it concerns delivery to mailboxes by local(8) or virtual(8)": """
        biff mailbox_size_limit mailbox_delivery_lock forward_path owner_request_special allow_mail_to_*
        strict_mailbox_ownership virtual_mailbox_lock local_command_shell
        virtual_mailbox_base virtual_mailbox_limit virtual_?id_maps virtual_minimum_uid
    """,
    "the node chooses the protocol's options itself": """
        milter_protocol broken_sasl_auth_clients smtpd_sasl_security_options smtpd_sasl_tls_security_options
        smtpd_sasl_local_domain milter_macro_daemon_name milter_*_macros
    """,
    "the node never confirms addresses with VRFY": "disable_vrfy_command",
    "the node offers ETRN only with the etrn sink": "smtpd_etrn_restrictions",
    "the node requires HELO or EHLO of all clients that may not relay": "smtpd_helo_required",
    "the node never routes by `%` or `!`": "allow_percent_hack swap_bangpath",
    "only restrictions that are not in use need it": """
        *_reject_code *_defer_code unverified_* address_verify_* body_checks_size_limit smtpd_sender_login_maps
        relay_clientcerts mynetworks_style
        smtpd_policy_service_timeout smtpd_policy_service_default_action
        bounce_notice_recipient delay_notice_recipient error_notice_recipient
    """,
}
"""Patterns of parameter names, by the reason why such a parameter is not needed if no topic has used it."""
NOT_TAKEN = {
    "soft_bounce": "refusals are permanent, and mail is bounced",
    "smtp_send_xforward_command": "the node does not send XFORWARD, so the filter sees the node as the client",
    "internal_mail_filter_classes": "bounces do not pass milters; the dkim sink can sign them",
    "allow_untrusted_routing": "addresses with `%` or `!` are refused from clients that may not relay",
}
"""The parameters that are known to make a difference if they do not have their default."""
INTERNAL_COMMANDS = (
    "anvil", "bounce", "cleanup", "discard", "dnsblog", "error", "flush", "oqmgr", "postlogd", "proxymap", "qmgr",
    "scache", "showq", "tlsmgr", "tlsproxy", "trivial-rewrite", "verify",
)  # fmt: skip
"""The programs of master.cf whose work the node does itself."""
_USUAL = {"smtp_send_xforward_command": "no"}
"""The defaults of the parameters in `NOT_TAKEN` that the import's own table of defaults lacks."""


def account_for_rest(main: Parameters) -> None:
    """Give each parameter, service and option that has no finding yet its finding."""
    machine = main.machine
    main.take("compatibility_level", "it selects the defaults of other parameters")
    macros = _list_referenced(machine) - NOT_TAKEN.keys()
    for name in machine.main:
        _account_for(main, name, is_macro=name in macros and name not in machine.defaults)
    for service in machine.services:
        _account_for_service(main, service)
    if not machine.has_master:
        main.report.record("master.cf", Outcome.NOT_TAKEN, "it is missing, so the standard services are assumed")


def _list_referenced(machine: Machine) -> set[str]:
    """Return the names that occur as `$name` in the values of main.cf and of the `-o` options."""
    written = list(machine.main.items())
    for service in machine.services:
        written += service.overrides.items()
    values = [value for name, value in written if not name.startswith("proxy_")]  # these only list real parameters
    return {name for value in values for name in re.findall(r"\$[{(]?(\w+)", value)}


def _account_for_service(main: Parameters, service: Service) -> None:
    """Give an entry of master.cf and its `-o` options their findings, where they have none."""
    label = label_service(service)
    if label not in main.report and service.kind == "inet":
        main.report.record(label, Outcome.NOT_TAKEN, f"the node has no equivalent of {service.command}(8)")
    is_used = label in main.report and main.report.get_finding(label).outcome is Outcome.TAKEN
    is_internal = service.command in INTERNAL_COMMANDS
    main.report.record(label, Outcome.NOT_NEEDED, "it is part of the node" if is_internal else "no route uses it")
    for name in service.overrides:
        if is_used or is_internal:
            _account_for(main.of(service), name, is_macro=False)
        else:
            main.of(service).skip(name, "its service is not used")


def _account_for(parameters: Parameters, name: str, *, is_macro: bool) -> None:
    """Give a parameter its finding, if it has none. A macro is a parameter that the operator has invented."""
    if parameters.is_recorded(name):
        return
    written = parameters.get_unexpanded(name)
    program = name.partition("_")[0]
    is_idle = program in ("smtpd", "postscreen") and all(
        item.command != program for item in parameters.machine.services
    )
    why_not_needed = _find_why_not_needed(name)
    if is_macro:
        parameters.take(name, "other parameters refer to it")
    elif is_idle:
        parameters.skip(name, f"master.cf has no {program} service")
    elif why_not_needed and name not in NOT_TAKEN:
        parameters.skip(name, why_not_needed)
    elif written.lower() == _get_neutral_value(parameters, name).lower():
        parameters.skip(name, "its value changes nothing")
    else:
        parameters.miss(name, NOT_TAKEN.get(name, "the node has no equivalent; leave it if you can do without it"))


def _find_why_not_needed(name: str) -> str | None:
    """Return the first reason in `NOT_NEEDED` that has a pattern for a parameter."""
    for why, patterns in NOT_NEEDED.items():
        if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
            return why
    return None


def _get_neutral_value(parameters: Parameters, name: str) -> str:
    """Return the value with which a parameter makes no difference. For an `-o` option, that is the one of main.cf."""
    machine = parameters.machine
    if parameters.service is not None and name in machine.main:
        return machine.main[name]
    return _USUAL.get(name, get_default(machine.defaults, name))
