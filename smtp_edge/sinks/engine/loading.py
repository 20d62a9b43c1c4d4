"""Loads the sinks that the configuration's `[[sink]]` sections name.

For each section this module imports the sink's class, creates the sink with its settings, and compiles the rule that
says when the sink runs. `smtp_edge.sinks.engine.chain` calls the sinks.
"""

import hashlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from smtp_edge.base.monitoring.amounts import parse_duration
from smtp_edge.base.runtime.async_methods import check_async
from smtp_edge.base.runtime.late_import import import_named
from smtp_edge.config import event_route
from smtp_edge.config.files.code_files import CodeFileError, find_code_file, shorten_use
from smtp_edge.config.settings import SinkSettings, SmartHostSettings, sink_names
from smtp_edge.config.text_files import drop_invisible
from smtp_edge.config.values.arguments import keep_written, parse_arguments
from smtp_edge.sinks.api import BEFORE_250, EVENTS, Sink
from smtp_edge.sinks.engine.aiosmtpd_handler import HandlerSink, is_handler
from smtp_edge.sinks.engine.chain import OWN_ADDRESS_EVENTS, TEMPFAIL, ConfiguredSink, SinkError
from smtp_edge.sinks.engine.commands import check_sole, find_fault
from smtp_edge.sinks.engine.file_modules import describe_sink_error, load_class
from smtp_edge.sinks.engine.rules import RuleError, parse_rule

ENTRY_POINTS = "smtpmesh.sinks"
PACKAGE = "smtp_edge.features.builtin_sinks."
"""The package of the built-in sinks."""
DIGEST_NAMES = {event_route.SINK: "smtp_edge.applications.webhook:EventWebhook"}
"""What stands for a value of `use` in the digest. With another text, nodes would seem to differ during an upgrade."""
BUILT_IN = {
    "aliases": "smtp_edge.features.builtin_sinks.aliases.sink:Aliases",
    "applier": "smtp_edge.features.builtin_sinks.replication.applier:Applier",
    "archive": "smtp_edge.features.builtin_sinks.archive:Archive",
    "authres": "smtp_edge.features.builtin_sinks.authres.sink:AuthRes",
    "clamav": "smtp_edge.features.builtin_sinks.clamav.sink:ClamAV",
    "disclaimer": "smtp_edge.features.builtin_sinks.disclaimer.sink:Disclaimer",
    "dkim": "smtp_edge.features.builtin_sinks.dkim.sink:DKIM",
    "etrn": "smtp_edge.features.builtin_sinks.etrn:ETRN",
    "exec": "smtp_edge.features.builtin_sinks.exec:Exec",
    "header_checks": "smtp_edge.features.builtin_sinks.header_checks:HeaderChecks",
    "lists": "smtp_edge.features.builtin_sinks.lists.sink:Lists",
    "maildir": "smtp_edge.features.builtin_sinks.maildir.sink:Maildir",
    "milter": "smtp_edge.features.builtin_sinks.milter.sink:Milter",
    "mtahooks": "smtp_edge.features.builtin_sinks.mtahooks:MTAHooks",
    "ratelimit": "smtp_edge.features.builtin_sinks.ratelimit:RateLimit",
    "recipients": "smtp_edge.features.builtin_sinks.recipients.sink:Recipients",
    "replicate": "smtp_edge.features.builtin_sinks.replication.replicate:Replicate",
    "restrictions": "smtp_edge.features.builtin_sinks.restrictions.sink:Restrictions",
    "rewrite": "smtp_edge.features.builtin_sinks.rewrite:Rewrite",
    "sql": "smtp_edge.features.builtin_sinks.sql:Sql",
    "srs": "smtp_edge.features.builtin_sinks.srs:SRS",
    "transport": "smtp_edge.features.builtin_sinks.transport:Transport",
    "webhook": "smtp_edge.features.builtin_sinks.webhook:Webhook",
    "xclient": "smtp_edge.features.builtin_sinks.xclient:XClient",
}
"""Maps the name of each built-in sink, as written in the setting `use`, to the import path of its class."""


def load_sinks(sections: Sequence[SinkSettings]) -> list[ConfiguredSink]:
    """Create the sink of each [[sink]] section, and return it with its rule and options.

    Raises SinkError with the name of the sink and what is wrong with it.
    """
    configured_sinks = []
    for number, (section, name) in enumerate(zip(sections, sink_names(sections), strict=True)):
        try:
            configured_sinks.append(_load(section, name))
        except (SinkError, RuleError) as error:
            raise SinkError(f"sink[{number}] ({name}): {error}") from None
    _check_signers(configured_sinks)
    check_sole(configured_sinks)
    return configured_sinks


def digest_of(sections: Sequence[SinkSettings]) -> str:
    """Return 16 hexadecimal digits that identify the sinks, their rules and their order; empty without sinks.

    Nodes compare this digest. The sinks' settings are left out, because addresses and paths differ between machines.
    """
    if not sections:
        return ""
    names = sink_names(sections)
    bound = [
        (name, DIGEST_NAMES.get(item.use) or shorten_use(item.use), item.rule, item.priority, item.on_failure)
        for name, item in zip(names, sections, strict=True)
    ]
    return hashlib.sha256(repr(bound).encode()).hexdigest()[:16]


def check_exits(configured_sinks: Sequence[ConfiguredSink], hosts: Sequence[SmartHostSettings]) -> None:
    """Raise SinkError if a smart host's `sink` setting does not name a sink that has a `deliver` method."""
    stores = [configured.name for configured in configured_sinks if configured.handles("deliver")]
    for host in hosts:
        if host.sink and host.sink not in stores:
            if any(
                configured.name == host.sink and isinstance(configured.sink, HandlerSink)
                for configured in configured_sinks
            ):
                raise SinkError(
                    f"smart_host {host.name}: sink {host.sink} is an aiosmtpd handler; "
                    "add `final_delivery = true` to its `with` to have it deliver mail"
                )
            others = ", ".join(stores) or "none"
            raise SinkError(f"smart_host {host.name}: sink {host.sink} has no `deliver`; those that have: {others}")


def check_alone(configured_sinks: Sequence[ConfiguredSink], worker_count: int) -> None:
    """Raise SinkError if the node has several workers and a sink needs to run in a single process."""
    for configured in configured_sinks:
        if worker_count > 1 and configured.sink.alone:
            raise SinkError(
                f"sink {configured.name} keeps its state in one process, and this node has {worker_count}: "
                "set node.workers = 1, or bind the sink on a node of its own"
            )


def _check_signers(configured_sinks: Sequence[ConfiguredSink]) -> None:
    """Raise SinkError for a sink that could change a message after another has signed it."""
    ordered = sorted(configured_sinks, key=lambda item: item.priority)
    for event in ("data", "originate"):
        signer = ""
        for configured in (item for item in ordered if item.handles(event)):
            if configured.sink.signs:
                signer = configured.name
            elif signer:
                raise SinkError(
                    f"sink {configured.name} may change what {signer} has signed: "
                    f"give {signer} the highest priority number"
                )


def _load(section: SinkSettings, name: str) -> ConfiguredSink:
    """Create the sink of one section, and check its events, rule and options. Raises SinkError or RuleError."""
    try:
        sink = _create(find_class(section.use), section.with_)
    except (Exception, SystemExit) as error:  # a sink's module and its constructor may raise anything
        raise SinkError(describe_sink_error(error)) from None
    bare = ConfiguredSink(name, sink)
    events = [event for event in EVENTS if bare.handles(event)]
    if not events:
        raise SinkError(f"it handles no event; there are: {', '.join(EVENTS)}")
    _check_commands(sink, section, answers="command" in events)
    ruled = [event for event in events if not (sink.own_addresses and event in OWN_ADDRESS_EVENTS)]
    text, doubt = drop_invisible(section.rule)
    rule = parse_rule(text, events=ruled)
    if doubt:
        sink.setting_warnings = (*sink.setting_warnings, f"its rule has {doubt}; type it again")
    if section.on_failure != TEMPFAIL and not set(events) & set(BEFORE_250):
        raise SinkError(
            f"on_failure = {section.on_failure!r} is for sinks before the 250; when one after it fails, the mail waits"
        )
    timeout_s = _parse_timeout(section.timeout) if section.timeout else None
    return ConfiguredSink(name, sink, rule, section.priority, timeout_s, section.on_failure)


def _create(factory: type[Any], given: dict[str, Any]) -> Sink:
    """Create a sink, after checking its settings against the annotations of its constructor. Raises SinkError."""
    if not issubclass(factory, Sink):
        return HandlerSink(factory, given)
    check_async(factory, ("start", "stop", *EVENTS))
    arguments, problems = parse_arguments(factory, given)
    if problems:
        raise SinkError("; ".join(f"with.{problem}" for problem in problems))
    if not getattr(factory.__init__, "__module__", "").startswith(PACKAGE):
        arguments = keep_written(factory, given, arguments)
    try:
        return factory(**arguments)
    except Exception as error:
        raise SinkError(describe_sink_error(error)) from None


def _check_commands(sink: Sink, section: SinkSettings, *, answers: bool) -> None:
    """Raise SinkError unless a sink's verbs are valid and fit its `command` method and its `on_failure`."""
    if answers is not bool(sink.verbs):
        missing = "handles `command` but has no verbs" if answers else "has verbs but does not handle `command`"
        raise SinkError(f"it {missing}")
    if fault := find_fault(sink.verbs):
        raise SinkError(fault)
    if answers and section.on_failure != TEMPFAIL:
        raise SinkError(f"on_failure = {section.on_failure!r} means nothing for a command: a failure is 451")


def find_class(use: str) -> type[Any]:
    """Import the sink class or aiosmtpd handler class that `use` names. Raises SinkError."""
    file = find_code_file(use)
    try:
        sink_class = load_class(file) if file else _import_class(use)
    except CodeFileError as error:
        raise SinkError(str(error)) from None
    if not (isinstance(sink_class, type) and (issubclass(sink_class, Sink) or is_handler(sink_class))):
        raise SinkError(
            "it is not a class derived from smtp_edge.sinks.api.Sink, "
            "nor an aiosmtpd handler with handle_HELO, handle_EHLO, handle_MAIL, handle_RCPT or handle_DATA"
        )
    return sink_class


def _import_class(use: str) -> object:
    try:
        return import_named(BUILT_IN.get(use, use), ENTRY_POINTS)
    except (ImportError, AttributeError, ValueError) as error:
        module, _, name = use.partition(":")
        stem = module.removesuffix(".py")
        is_missing = isinstance(error, ModuleNotFoundError) and error.name in (module, stem)
        advice = f'; for a file beside the configuration, write "./{stem}.py:{name}"' if is_missing else ""
        raise SinkError(
            f"no such sink: neither built in ({', '.join(BUILT_IN)}) nor an entry point of {ENTRY_POINTS} nor "
            f"module:Class ({error}){advice}"
        ) from None


def _parse_timeout(text: str) -> float:
    timeout_s = parse_duration(text)
    if timeout_s is None:
        raise SinkError(f"timeout {text!r} is not a duration like 500ms, 20s or 2m")
    return timeout_s


class SinkSources:
    """Detects installed sinks whose source files have changed since this process imported them. Its methods block.

    Python imports a module only once, so new code takes effect only at a restart. A reload reports these sinks to the
    operator.
    """

    def __init__(self) -> None:
        self._digests: dict[str, bytes] = {}
        """The digest of each file when it was first seen. A module that is merely imported later is no change."""

    def find_changed(self, sections: Sequence[SinkSettings]) -> tuple[str, ...]:
        """Return the sinks whose code has changed since the first call, as `sink[greeting] (code)`.

        Raises SinkError.
        """
        changed = []
        for section, name in zip(sections, sink_names(sections), strict=True):
            if section.use not in BUILT_IN and not find_code_file(section.use):
                digests = _digest_sources(find_class(section.use).__module__)
                self._digests = digests | self._digests
                if not digests.items() <= self._digests.items():
                    changed.append(f"sink[{name}] (code)")
        return tuple(changed)


def _digest_sources(module_name: str) -> dict[str, bytes]:
    """Hash the file of each loaded module in the package of a module, and return the digests by path."""
    package = module_name.partition(".")[0]
    digests = {}
    for name, module in sorted(sys.modules.items()):
        path = getattr(module, "__file__", None)
        if path is not None and (name == package or name.startswith(f"{package}.")):
            try:
                digests[path] = hashlib.sha256(Path(path).read_bytes()).digest()
            except OSError:
                digests[path] = b"missing"
    return digests
