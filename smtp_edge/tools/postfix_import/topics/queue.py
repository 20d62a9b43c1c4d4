"""Translates how long Postfix keeps mail, how often it retries, and what it tells senders and the postmaster."""

from smtp_edge.config.settings import QueueSettings
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.parameters import Parameters

LIFETIME_S_MAX = 100 * 86400
"""The longest `maximal_queue_lifetime` that Postfix takes."""
RETURN_BYTES_MAX = 16 * 1024 * 1024
"""The highest value of `dsn.return_bytes_max`."""
TIMEOUT_S_MAX = 86400
"""The highest value of the keys in `TIMEOUTS`."""
TIMEOUTS = {
    "smtp_connect_timeout": "connect_timeout_s",
    "smtp_helo_timeout": "greeting_timeout_s",
    "smtp_data_done_timeout": "final_timeout_s",
}
"""The key of [queue] for each timeout of Postfix's SMTP client."""


def add_queue(main: Parameters, origin: str, draft: Draft) -> None:
    """Add [queue] and [dsn]. `origin` is the domain of addresses that have none."""
    lifetime_s = main.seconds("maximal_queue_lifetime", "d")
    lifetime_s = main.fit("maximal_queue_lifetime", lifetime_s, 60, LIFETIME_S_MAX, "queue.lifetime_s")
    draft.update("queue", copies="auto")
    draft.update("queue", lifetime_s=lifetime_s, delay_notice_s=main.seconds("delay_warning_time", "h"))
    main.take("delay_warning_time", "queue.delay_notice_s")
    if main.is_set("bounce_queue_lifetime") and main.seconds("bounce_queue_lifetime", "d") < lifetime_s:
        main.differ("bounce_queue_lifetime", "bounces are kept as long as other mail")
    main.take("bounce_queue_lifetime", "queue.lifetime_s")

    longest_s = min(lifetime_s, int(QueueSettings().retry_max_s))
    if longest_s == lifetime_s:
        draft.update("queue", retry_max_s=longest_s)
    if main.is_set("maximal_backoff_time"):
        longest_s = _add_time(main, "maximal_backoff_time", "retry_max_s", (10, lifetime_s), draft)
    if main.is_set("minimal_backoff_time"):
        _add_time(main, "minimal_backoff_time", "retry_first_s", (1, longest_s), draft)
    for name, key in TIMEOUTS.items():
        if main.is_set(name):
            _add_time(main, name, key, (1, TIMEOUT_S_MAX), draft)
    if main.number("queue_minfree"):
        draft.update("queue", free_bytes_min=main.number("queue_minfree"))
    main.take("queue_minfree", "queue.free_bytes_min")
    _add_notices(main, origin, draft)


def _add_time(main: Parameters, name: str, key: str, bounds_s: tuple[int, int], draft: Draft) -> int:
    """Set a key of [queue] to the time in the parameter `name`, within the key's bounds. Return that time."""
    seconds = main.fit(name, main.seconds(name), *bounds_s, f"queue.{key}")
    draft.update("queue", **{key: seconds})
    return seconds


def _add_notices(main: Parameters, origin: str, draft: Draft) -> None:
    """Add [dsn], and report the notices to the postmaster that the node does not send."""
    draft.update("dsn", author=f"Mail Delivery System <MAILER-DAEMON@{origin}>" if origin.isascii() else None)
    if main.is_set("bounce_size_limit"):
        size_bytes = main.fit(
            "bounce_size_limit", main.number("bounce_size_limit"), 0, RETURN_BYTES_MAX, "dsn.return_bytes_max"
        )
        draft.update("dsn", return_bytes_max=size_bytes)
    classes = set(main.words("notify_classes"))
    if classes & {"bounce", "2bounce"}:
        mailbox = main["2bounce_notice_recipient"]
        draft.update("dsn", double_bounces_to=mailbox if "@" in mailbox else f"{mailbox}@{origin}")
        main.take("notify_classes 2bounce_notice_recipient", "dsn.double_bounces_to")
    if copied := sorted(classes & {"bounce", "delay", "policy", "protocol", "data"}):
        main.miss("notify_classes", f"the postmaster gets no mail about {', '.join(copied)}; see the log and metrics")
    main.skip("notify_classes 2bounce_notice_recipient", "`smtpmesh health` reports the node's own problems")
