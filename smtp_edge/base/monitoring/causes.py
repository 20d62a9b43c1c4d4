"""The table of the causes of findings. Each row has a cause's level, its title, the next step, and its explanation.

`health`, notices and the console take their words from this table, and docs/on-call.md is generated from it.
"""

import enum
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

HEALTH = "smtpmesh health --everywhere"
TEST_HOST = "smtpmesh send YOUR-ADDRESS --via {}"
LARGE_HELLO = "a firewall may stall the large TLS greeting of OpenSSL 3.5: smtpmesh docs routing#a-host-that-hangs"
_SEE_DETAILS = f"See the details: {HEALTH}"
_FIX_ACCOUNT = f"Fix what the reply names or ask the provider. Then run smtpmesh reload, and test: {TEST_HOST}"
_ASK_PROVIDER = f"Check the provider's status page and your network. To test it: {TEST_HOST}"
_WAIT = "Check the provider's status page. The mail arrives, so do not send it again. To see the delay: smtpmesh routes"
_FREE_LINE = "Find out what fills the line, and limit that or give mail priority. To see the mail: smtpmesh routes"
_SUPPRESSED = "Look for the canaries' address (canary.to) on the provider's suppression list."
_START_NODE = (
    "Start smtpmesh on that machine, or repair its network. Mail in its queue waits until then, unless another node "
    "has a copy. To see all nodes: smtpmesh nodes\nIf it is gone for good: smtpmesh node forget {}"
)
_RAISE_QUOTA = "Raise the quota at the provider and in its limits, or look for a runaway sender: smtpmesh report"
_SEE_QUEUE = "See what it waits for: smtpmesh queue"
_SEE_HELD = "See the mail and the reason: smtpmesh queue --state held"
_SEE_NODES = "See the state of all nodes: smtpmesh nodes"
_CHECK_CONFIG = "Fix it, and check it: smtpmesh check-config"
_CHECK_WEBHOOK = "Compare the webhook at the provider with its [[feedback_webhook]] section."
_SEE_SENDERS = "See whether the mail is wanted: smtpmesh sender list"
_SEE_SCHEMA = "Check PostgreSQL. If a privilege is missing, let an administrator run: smtpmesh queue schema"


class Level(enum.IntEnum):
    """How a finding affects mail. The values are the exit codes of `smtpmesh health`."""

    NOTE = 0
    """An operator has ordered it, or it is part of normal operation."""
    WARNING = 1
    """Something has failed, but mail still leaves."""
    CRITICAL = 2
    """Mail is refused, cannot leave, or is at risk."""
    UNKNOWN = 3
    """A command could not ask a node. Nodes themselves never use this level."""

    @property
    def rank(self) -> float:
        """The position in the order of severity, in which UNKNOWN lies between WARNING and CRITICAL."""
        return 1.5 if self is UNKNOWN else self.value

    @property
    def word(self) -> str:
        """The name in lower case, as metrics and the log show it."""
        return self.name.lower()


NOTE = Level.NOTE
WARNING = Level.WARNING
CRITICAL = Level.CRITICAL
UNKNOWN = Level.UNKNOWN


class Variant(enum.StrEnum):
    """A form of a cause that needs another explanation, or other evidence of its end, than the usual form."""

    USUAL = ""
    BY_CANARIES = "by-canaries"
    """`exit-refusing`: only canaries have met the refusal so far."""
    RATE = "rate"
    """`exit-refusing`: the replies name a rate, which a campaign may exceed for a while."""
    REFUSED = "refused"
    """`canary-missing`: the host has refused the canaries."""
    UNSENT = "unsent"
    """`canary-missing`: the attempts to send them have ended without a reply."""
    WAY_BACK = "way-back"
    """`canary-missing`: no canary arrives through any host."""
    ONLY_LATE = "only-late"
    """`exit-set-aside`: the missed canaries have all arrived since."""
    UNEXPLAINED = "unexplained"
    """`sender-refused`: the replies do not blame the sender, so the messages may be at fault."""
    AT_MX = "at-mx"
    """`sender-refused`: the MX hosts of a domain defer the sender's mail."""
    TO_HOST = "to-host"
    """`link-down`: the link leads to a smart host, which other nodes can use."""
    OVERDUE = "overdue"
    """`node-stopped`: the node has left no mail behind, but has been away for longer than a restart takes."""
    ON_TRIAL = "on-trial"
    """`exit-listed`: the host has its mail back, and no new report has come."""
    MAY_BE_GUESS = "may-be-guess"
    """`client-refused`: a user's login fails, but the password may be a stranger's guess."""
    NOT_RECIPIENTS = "not-recipients"
    """`bounce-share`: the replies do not blame the recipients, so removing addresses may not help."""
    NEVER_ANSWERED = "never-answered"
    """`server-out`: the server has not answered this node once, so a firewall may be in the way."""
    STOPS_MAIL = "stops-mail"
    """`quota`: it is used up, and mail waits that has no other host."""
    FULL_LINE = "full-line"
    """`mail-waits`, `exit-hangs`: the line to the next hop has long been full, so the hop may not be at fault."""
    SECOND_HAND = "second-hand"
    """`quota`, `direct-delivery-fails`: another node has the trouble, and its own finding causes the notice."""


class Topic(enum.StrEnum):
    """The sections of the on-call page."""

    EXITS = "Exits"
    CANARIES = "Canaries"
    FEEDBACK = "Bounces and complaints"
    QUEUE = "Mail in the queue"
    NODE = "One node"
    CLUSTER = "The cluster"
    COPIES = "Second copies and takeovers"
    DATABASE = "The queue's database"
    SENDERS = "Senders"
    ORDERS = "Orders"


class Words(NamedTuple):
    """What a notice says about a cause. `{}` stands for the subject."""

    title: str
    step: str = _SEE_DETAILS


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One row of the table. In the title and the step, `{}` stands for the subject."""

    name: str
    """Alert rules and links rely on it, so it must not change."""
    topic: Topic
    level: Level
    """The usual level. A finding may have another."""
    title: str
    step: str = _SEE_DETAILS
    text: str
    """Indented Markdown for the on-call page. The console shows its first paragraph."""
    variants: Mapping[str, Words] = field(default_factory=dict)
    """The title and the step for each `Variant` that needs its own."""


class Cause(enum.StrEnum):
    """The causes of findings. The value of a member is the name in its entry."""

    entry: Entry
    level: Level

    def __new__(cls, entry: Entry) -> Self:
        cause = str.__new__(cls, entry.name)
        cause._value_ = entry.name
        cause.entry = entry
        cause.level = entry.level
        return cause

    EXIT_DOWN = Entry(
        name="exit-down",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} is down",
        step=_ASK_PROVIDER,
        text="""
            A smart host does not accept connections, or fails during them. Mail takes another host or node, or waits
            until the host is back. Check the host and port that the finding names, DNS and the firewall. Many networks
            block outgoing port 25, so use 587 if the host offers it. `smtpmesh send ADDRESS --via HOST` tests the host.
        """,
    )
    EXIT_HANGS = Entry(
        name="exit-hangs",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} does not answer",
        step=_ASK_PROVIDER,
        text="""
            A smart host answers probes, but leaves mail unanswered or has suddenly become very slow. Its mail
            [takes another host](routing.md#a-host-that-hangs) or waits. If it waits, the finding is critical after 35
            seconds. Ask the provider. `smtpmesh host drain` also stops the messages that test it, and
            `smtpmesh queue retry --unanswered --all`
            [frees the caught mail](routing.md#mail-that-is-caught-after-the-dot), which may arrive twice. If the
            finding names a [full line](routing.md#busy-lines), look at that first.
        """,
        variants={Variant.FULL_LINE: Words("{} does not answer over a full line", _FREE_LINE)},
    )
    EXIT_HARMS = Entry(
        name="exit-harms",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} delays or doubles mail",
        step=_ASK_PROVIDER,
        text="""
            A smart host doubles or hangs so much of its mail that it
            [yields to a costlier one](routing.md#harm-outweighs-cost). Mail flows, but costs more. Ask the provider.
        """,
    )
    EXIT_REFUSING = Entry(
        name="exit-refusing",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} refuses mail",
        step=_FIX_ACCOUNT,
        text="""
            A smart host refuses the login, fails the checks of TLS, or [refuses or defers](refusals.md) all mail, or
            for five minutes all mail of one route. At a quiet site, its [canaries](canaries.md) may be the first to
            show that. Mail takes another host or waits. Fix the account, the login or `tls`. If the finding names the
            host's certificate, ask its operator whether the change is intended before you change `tls_ca`. Then run
            `smtpmesh reload` to test the host at once. The finding ends when the host accepts such mail, or this node's
            login.

            A host that has refused all mail for 90 seconds because of a rate has this finding too, even if a spare
            takes the mail. Ask the provider to raise the limit, or [configure it](limits.md). If no more mail comes,
            the finding goes after ten minutes to an hour.
        """,
        variants={
            Variant.RATE: Words(
                "{} refuses mail",
                "Ask the provider to raise the limit that the reply names, or set it in the host's limits. To "
                "look for a runaway sender: smtpmesh report",
            ),
        },
    )
    EXIT_UNTESTED = Entry(
        name="exit-untested",
        topic=Topic.EXITS,
        level=NOTE,
        title="{} is untested since it failed",
        step=f"Test it: {TEST_HOST}",
        text="""
            A smart host refused all mail when it was last tried, over five minutes ago, and no mail waits for it. This
            is usual for a spare. Test it with `smtpmesh send ADDRESS --via HOST`.

            With [notices](notices.md#when-trouble-is-over), any warning about a host becomes this note if it has gone
            without evidence of its end. The note says what the host has yet to do, survives a restart, and lapses after
            a week.
        """,
    )
    PARTIAL_FAILOVER = Entry(
        name="partial-failover",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} refuses a part of the mail",
        step="Fix what the reply names at the provider. To see how much mail each provider takes: smtpmesh report",
        text="""
            Within the last hour, a smart host has refused a tenth of a node's mail, and at least ten messages, which
            another host took. Rates, sizes and greylisting do not count. Fix what the quoted reply names.
        """,
    )
    SENDER_REFUSED = Entry(
        name="sender-refused",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} refuses a sender",
        step=f"Authorise the sender there. To see its address: {HEALTH}",
        text="""
            A smart host refuses all mail of some senders, often because their domain is not verified there. Their mail
            takes another host or waits. If the reply is about the sender, authorise it at the provider, or give it its
            own route. If it is about the recipients or the messages, fix the application. If MX hosts defer most of a
            sender's mail, check its SPF, DKIM and DMARC. After a change to `rewrite` or `dkim`, run
            `smtpmesh queue requeue`.

            It is a note while fewer than five messages are refused, all go to one domain, and the reply does not blame
            the sender.
        """,
        variants={
            Variant.UNEXPLAINED: Words(
                "{} refuses several messages, for an unclear reason",
                "Read the reply. If it is about the recipients or the messages, fix them in the application; the "
                "provider and the sender are then fine. Otherwise ask the provider. To see the mail that waits: "
                "smtpmesh queue",
            ),
            Variant.AT_MX: Words("{} defers a sender's mail", "Check its SPF, DKIM and DMARC."),
        },
    )
    DOMAIN_REFUSED = Entry(
        name="domain-refused",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} refuses a domain",
        step=_FIX_ACCOUNT,
        text="""
            A smart host refuses every address of some domains, and another one accepts them. Their mail
            [takes the other host](refusals.md#one-domain). Quote the reply to the first one's operator.
        """,
    )
    RUN_OF_REFUSALS = Entry(
        name="run-of-refusals",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} refuses several messages",
        step=(
            "If the reply is about the account, fix that at the provider. If it is a 5xx reply about the "
            "messages, they bounce once the host accepts other mail. To see them: smtpmesh queue"
        ),
        text="""
            A smart host has refused several messages in a row. They take another host or wait, because the host may be
            at fault. If the reply that the finding quotes is justified, do nothing. Spam and dead recipients bounce
            once the host accepts other mail, and the rest [later](refusals.md#when-waiting-mail-bounces).

            If the replies blame the messages, or all of these go to one domain, the finding is at first a note. It is a
            warning from the fifth message on, or when one has waited for 15 minutes in which no other mail has passed.

            It is also a warning if the host has deferred five new messages in a row, each for a different recipient,
            and has then accepted nothing for 15 minutes. One message counts once, however many recipients it has. Ask
            the provider whether its DNS works.
        """,
    )
    THROTTLED = Entry(
        name="throttled",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} slows mail down",
        step="Configure its real limits, or add a host. See: smtpmesh routes",
        text="""
            A smart host or a site refuses mail above some rate or number of connections. Mail waits for its turn.
            Configure the provider's real [limits](limits.md), or add another host. For direct delivery, as to Gmail,
            lower the site's [rate limit or concurrency](direct-delivery.md#rates-and-connections-of-a-site).
        """,
    )
    QUOTA = Entry(
        name="quota",
        topic=Topic.EXITS,
        level=WARNING,
        title="the quota of {} runs out",
        step=_RAISE_QUOTA,
        text="""
            A [quota](limits.md#quotas-longer-than-a-minute) is nearly or wholly used up. Beyond it, mail takes another
            host or waits. If it waits, a [notice](notices.md) says that the warning has got worse. It is critical if
            the other hosts fail. Look for a runaway sender with `smtpmesh report`, or raise the quota at the provider
            and in `limits`.
        """,
        variants={
            Variant.STOPS_MAIL: Words("the quota of {} is used up, and mail waits", _RAISE_QUOTA),
        },
    )
    NO_PATH = Entry(
        name="no-path",
        topic=Topic.EXITS,
        level=CRITICAL,
        title="route {} has no host",
        step="Start the node with its host. To see why: smtpmesh routes",
        text="""
            A route has no host here or at a reachable node, so its mail waits. `smtpmesh routes` says why. Start the
            node with the host. If it runs, check whether `mesh.no_direct_link` closes a link on the way. Mail that is
            listed under `unroutable:` has lost its route: add that again, or use `smtpmesh queue move`.
        """,
    )
    DOMAIN_UNREACHABLE = Entry(
        name="domain-unreachable",
        topic=Topic.EXITS,
        level=NOTE,
        title="the domain {} takes no mail",
        step=_SEE_QUEUE,
        text="""
            The MX hosts of one domain cannot be reached, or refuse or defer all mail. Only its own mail waits. Dead
            domains are normal. `smtpmesh queue bounce --domain DOMAIN` tells the senders at once.
        """,
    )
    DIRECT_DELIVERY_FAILS = Entry(
        name="direct-delivery-fails",
        topic=Topic.EXITS,
        level=CRITICAL,
        title="direct delivery fails",
        step="Check the DNS resolver, and whether outgoing connections to port 25 are blocked.",
        text="""
            Three or more domains have become unreachable, and no MX host has answered since. Mail for direct delivery
            waits. The finding is only a warning while a fallback host or another node takes it. Check the resolver
            (`[dns]`), and whether outgoing connections to port 25 are blocked. If that is on purpose, set
            [`mx.reached_by`](mesh.md#3-name-the-closed-links).
        """,
    )
    ADDRESS_BLOCKED = Entry(
        name="address-blocked",
        topic=Topic.EXITS,
        level=WARNING,
        title="{} blocks this node's address",
        step="Follow the reply to get off the blocklist.",
        text="""
            The MX hosts of a site refuse this node's address. Mail goes to a fallback host or to one other node.
            Without either, it waits, and bounces after an hour of 5xx replies. Follow the quoted reply to get off the
            blocklist (DNSBL).
        """,
    )
    MAIL_LOOP = Entry(
        name="mail-loop",
        topic=Topic.EXITS,
        level=WARNING,
        title="mail keeps coming back",
        step="Correct the route's smart hosts or the domain's MX records.",
        text="""
            Mail that has left the cluster [keeps coming back](mail-flow.md#loops). After a few rounds it gets 451,
            and waits. Correct the route's smart hosts, the domain's MX records, or `mx.own_names`. If the finding names
            a sink, keep it from answering the node's own mail. The finding stays for 15 minutes.

            A client that may not relay can forge the signs of a loop, so its mail usually causes only a note. If other
            mail arrives, remove the forged messages.
        """,
    )
    EXIT_SET_ASIDE = Entry(
        name="exit-set-aside",
        topic=Topic.CANARIES,
        level=WARNING,
        title="{} delivers no test messages and is set aside",
        step=(
            f"{_SUPPRESSED} Only if it was there, remove it and run: smtpmesh host undrain {{}}\n"
            "Otherwise ask the provider. The host returns by itself when its canaries arrive."
        ),
        text="""
            A smart host accepts mail but delivers no [canaries](canaries.md), so it gets no other mail. **What it has
            taken since its last good canary may be lost**; the finding prints the command that lists this mail, so that
            you can [send it again](canaries.md#send-lost-mail-again). Look for the canaries' address on the provider's
            suppression list. Only if it is there, remove it and run `smtpmesh host undrain NAME`. Otherwise ask the
            provider whether your account is under review or its queue is stuck. The host
            [returns by itself](canaries.md#what-happens-to-the-mail).
        """,
        variants={
            Variant.ONLY_LATE: Words("{} delivers late", _WAIT),
        },
    )
    CANARY_OUTAGE = Entry(
        name="canary-outage",
        topic=Topic.CANARIES,
        level=NOTE,
        title="{} may have lost mail",
        text="""
            A smart host that was set aside has returned within the last day, and some of its canaries are still
            missing. Send again what the printed command lists, unless the provider is still working off a backlog.
        """,
    )
    CANARY_MISSING = Entry(
        name="canary-missing",
        topic=Topic.CANARIES,
        level=WARNING,
        title="test messages through {} do not arrive",
        step=(
            f"{_SUPPRESSED} If it is not there, ask the provider. To move the mail meanwhile: smtpmesh host drain {{}}"
        ),
        text="""
            Canaries do not arrive or are refused, but routing has not changed. If the subject is `canary`, none arrives
            through any host: check the MX records and listeners, or the mailbox, and then the providers. If it is a
            host, that host refuses canaries, has [never delivered one](#canary-unproven), or is about to be set aside,
            or an unreachable node may be receiving them.
        """,
        variants={
            Variant.REFUSED: Words(
                "{} refuses test messages",
                f"Fix what the reply names at the provider. To see whether it refuses other mail too: {TEST_HOST}",
            ),
            Variant.UNSENT: Words("test messages cannot be sent through {}", _ASK_PROVIDER),
            Variant.WAY_BACK: Words(
                "no test message arrives",
                "Check that the canaries' address (canary.to) receives mail. If it does, ask your providers. To "
                f"find the mail in doubt: {HEALTH}",
            ),
        },
    )
    CANARY_LATE = Entry(
        name="canary-late",
        topic=Topic.CANARIES,
        level=WARNING,
        title="{} delivers late",
        step=_WAIT,
        text="""
            Canaries through a smart host take longer than `canary.timeout_s`. If another host is punctual, the mail
            [moves there and returns by itself](canaries.md#what-happens-to-the-mail); do not send it again. If all
            hosts are late, check the mailbox.
        """,
    )
    CANARY_JUNK = Entry(
        name="canary-junk",
        topic=Topic.CANARIES,
        level=WARNING,
        title="test messages through {} land in junk",
        step="Check SPF, DKIM and DMARC for that provider.",
        text="""
            The last two canaries through a smart host went to the junk folder. Check SPF, DKIM and DMARC for that
            provider. A single one is only a note.
        """,
    )
    CANARY_MAILBOX = Entry(
        name="canary-mailbox",
        topic=Topic.CANARIES,
        level=WARNING,
        title="the mailbox for test messages cannot be read",
        step=(
            "Mail is not affected, but a provider that loses mail goes unnoticed. Fix the IMAP server or the "
            "login, and run: smtpmesh reload"
        ),
        text="""
            The canaries' mailbox cannot be read, so no further host is set aside unless another node can read it. Fix
            the server or the login, and run `smtpmesh reload`. A refused login is repeated only once in each
            `canary.interval_s`.
        """,
    )
    CANARY_UNPROVEN = Entry(
        name="canary-unproven",
        topic=Topic.CANARIES,
        level=NOTE,
        title="{} has not delivered a test message yet",
        text="""
            A smart host has not delivered a canary yet, so it cannot be set aside. That is normal for some minutes. If
            the host is a mail store, set `canary = false`. If it refuses the sender, set `canary_from`.
        """,
    )
    EXIT_BLOCKED = Entry(
        name="exit-blocked",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="some domains block {}",
        step="Tell the provider. To see what has bounced: smtpmesh report",
        text="""
            Reports show that a domain's servers refuse the mail of a smart host because of its network address. That
            mail now [prefers other hosts](feedback.md#blocks). Ask the provider to have the block lifted. If all your
            providers are blocked, look for the cause in your own mail.
        """,
    )
    EXIT_LISTED = Entry(
        name="exit-listed",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="{} is on a blocklist",
        step="Tell the provider. To see what has bounced: smtpmesh report",
        text="""
            Reports from several domains show that a smart host sends from addresses on a
            [blocklist](feedback.md#blocklists). Ask the provider to have them delisted. If the host keeps its mail
            because of `bounce-share` or `complaint-share`, mend that first.
        """,
    )
    BOUNCE_SHARE = Entry(
        name="bounce-share",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="too much mail of {} bounces",
        step="Remove the addresses that keep failing: smtpmesh report",
        text="""
            Within a day at one node, at least 20 and 4 % of the recipients of a sender, or of a provider's account,
            have bounced. Or a sender's last five messages to different addresses were all refused, apart from the mail
            of lists and other sinks. Amazon SES reviews an account at 5 % and may pause it at 10 %, for all
            applications that share it.

            If the finding quotes a reply, fix what that names, and send the mail again. Otherwise `smtpmesh report`
            names the addresses that keep bouncing. Have the sender remove them, or let the cluster
            [suppress them](feedback.md#dead-addresses).

            A provider does not count the recipients that it refuses at once. If the 4 % are reached only with those,
            this is a note up to 10 %.
        """,
        variants={
            Variant.NOT_RECIPIENTS: Words(
                "too much mail of {} bounces",
                "Fix what the reply names, in the application or at the provider, and send that mail again. To see the "
                "replies: smtpmesh report",
            ),
        },
    )
    COMPLAINT_SHARE = Entry(
        name="complaint-share",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="too much mail of {} is reported as spam",
        step="Find out what is sent: smtpmesh report",
        text="""
            At least 0.08 % of the recipients of a sender, or of a provider's account, have reported mail as spam within
            a day. Amazon SES reviews an account at 0.1 % and may pause it at 0.5 %. Find out what the sender sends, and
            [stop it](senders.md) if that is not wanted.
        """,
    )
    WEBHOOK_FAILS = Entry(
        name="webhook-fails",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="the reports of {} cannot be read",
        step=_CHECK_WEBHOOK,
        text="""
            A provider's request had the right secret, but was refused, so its reports are not known. Check the
            webhook's `format` and `signature_key_file`.
        """,
    )
    WEBHOOK_UNCONFIRMED = Entry(
        name="webhook-unconfirmed",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="the webhook of {} is not confirmed",
        step=f"Open the address that this shows: {HEALTH}",
        text="""
            Amazon SNS asks to confirm the subscription of a webhook, and sends no reports until then. Open the address
            that the finding shows.
        """,
    )
    WEBHOOK_SECRET = Entry(
        name="webhook-secret",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="the webhook of {} gets a wrong secret",
        step=_CHECK_WEBHOOK,
        text="""
            All requests to a webhook have had a wrong secret or none, since the node started or the secret changed.
            Compare the URL at the provider with `secret_file`.
        """,
    )
    WEBHOOK_UNMATCHED = Entry(
        name="webhook-unmatched",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="the reports of {} match no mail",
        step=_CHECK_WEBHOOK,
        text="""
            At least five reports of a webhook wait, and none has found its message within three days. Check that the
            provider's URL ends with the right smart host, and that `queue.history_s` is long enough. The provider may
            also report only mail of other programs.
        """,
    )
    DOMAIN_OUTAGE = Entry(
        name="domain-outage",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="{} denies addresses that it took before",
        step="When the domain works again, remove its addresses from your providers' suppression lists.",
        text="""
            A domain suddenly denies most of the addresses that it took before, so they are
            [not suppressed](feedback.md#dead-addresses). That mail has bounced, and your providers may have put the
            addresses on their own lists. Remove them there when the domain works again. The finding ends an hour after
            the outage.
        """,
    )
    SUPPRESSION_FULL = Entry(
        name="suppression-full",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="the suppression list is full",
        step="Make room with: smtpmesh suppression remove",
        text="""
            The suppression list has a million addresses, and takes no further one. Make room, for example with
            `smtpmesh suppression remove --origin bounce --until 14d`.
        """,
    )
    SUPPRESSION_UNSAVED = Entry(
        name="suppression-unsaved",
        topic=Topic.FEEDBACK,
        level=WARNING,
        title="the suppression list cannot be saved",
        step=_SEE_SCHEMA,
        text="""
            The suppression list cannot be saved in PostgreSQL, so it would be lost with the data folders. If the user
            may not create tables, let an administrator run what `smtpmesh queue schema` prints. The node keeps trying.
        """,
    )
    SUPPRESSION_BEHIND = Entry(
        name="suppression-behind",
        topic=Topic.FEEDBACK,
        level=NOTE,
        title="mail waits for the suppression list",
        text="""
            Mail waits while the node fetches newer entries of the suppression list. That ends within half a minute.
        """,
    )
    MAIL_WAITS = Entry(
        name="mail-waits",
        topic=Topic.QUEUE,
        level=NOTE,
        title="mail of {} waits",
        step=_SEE_QUEUE,
        text="""
            Mail waits although its route has a working host. `smtpmesh queue --class ROUTE` lists the mail, and
            `smtpmesh why QUEUE-ID` explains one message. [Refused mail](#mail-refused) has a finding of its own.
            The note names mail that has failed ten times, whatever the cause. It becomes a warning in these cases:

            - Nothing explains the wait, and it has lasted for 40 seconds. After five minutes that is critical, unless
              the mail is for MX hosts.
            - A 4xx reply, a limit or a missing answer explains the wait, and it has lasted for an hour.
            - A smart host has deferred five of your own messages with a 4xx reply that names no limit, and the oldest
              has waited for 15 minutes.

            Mail that is deferred for its own recipient, as for a full mailbox, causes a warning only after an hour, and
            none if the host has accepted other mail since. So such mail may still wait when the warning has ended.

            But if the host defers five different recipients in a row, of one sender or of one domain, their mail counts
            like other deferred mail. After a restart or a takeover, this warning lasts until the host accepts any mail
            of the same sender, even for another domain. It returns when five further recipients of the domain are
            deferred.

            If the finding names a [full line](routing.md#busy-lines), mail or other traffic has filled that for at
            least 40 seconds. The provider is not at fault.
        """,
        variants={Variant.FULL_LINE: Words("mail of {} waits for a full line", _FREE_LINE)},
    )
    QUEUE_LONG = Entry(
        name="queue-long",
        topic=Topic.QUEUE,
        level=WARNING,
        title="the queue of {} is long",
        step="See the domains of the mail: smtpmesh queue shape",
        text="""
            More deliveries wait than `health --warn-waiting` or `--crit-waiting` allows. `smtpmesh queue shape` shows
            their domains, and `smtpmesh routes` estimates when the last will leave.
        """,
    )
    MAIL_REFUSED = Entry(
        name="mail-refused",
        topic=Topic.QUEUE,
        level=WARNING,
        title="refused mail waits",
        step="See the replies: smtpmesh queue",
        text="""
            Refused messages [wait](refusals.md#when-waiting-mail-bounces), because the reply may not be their fault.
            `smtpmesh why QUEUE-ID` shows the reply. Fix its cause and run `smtpmesh queue retry`, or use
            `queue bounce`.

            Mail that only awaits its bounce, such as a typo that is refused in unknown words, is a note, and needs
            nothing. It becomes a warning in these cases:

            - No host that has refused it accepts any mail within 15 minutes, at any node.
            - All those hosts seem to refuse everything or all mail of its sender, or take mail that they have refused
              before, as at a cap.
            - It has waited for two hours.
            - The reply blames its sender, whose address somebody must verify.
            - The reply blames your account, unless a mistyped address gets the same words, as with
              `Relay access denied`.

            Each node examines its oldest 1,000 refused messages for this.
        """,
    )
    BOUNCE_HELD = Entry(
        name="bounce-held",
        topic=Topic.QUEUE,
        level=NOTE,
        title="bounces cannot be delivered",
        step=_SEE_HELD,
        text="""
            Mail has failed, and its bounce was refused too, so the sender knows nothing. That is usual for a sender
            such as `noreply@`. `smtpmesh queue --state held` lists the bounces, and `queue cat` shows which mail has
            failed. Give the sender a mailbox and `queue release` them, or `queue remove` them.
        """,
    )
    NAMED_HOSTS_OUT = Entry(
        name="named-hosts-out",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="mail waits for the hosts that a route, a table, a sink or its header has named",
        step=_SEE_QUEUE,
        text="""
            Mail may use none of the hosts that a table, a sink or a route has named for it, or
            that [its header demands](providers.md#instructions-in-the-header). `smtpmesh why` says what each host
            needs. Bring one back, or name a second host in the table and run `smtpmesh queue retry`. Mail that has left
            its first node, or waits for its provider, needs `smtpmesh queue move --to-class ROUTE`.
        """,
    )
    NO_CAPABLE_EXIT = Entry(
        name="no-capable-exit",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="no working host can take some messages",
        step=_SEE_QUEUE,
        text="""
            Messages need something, such as an SMTP extension, that no working host offers, or they have passed too
            many nodes. They wait. Bring back the host that is down or drained, or send them another way with
            `smtpmesh queue move`.
        """,
    )
    ROUTE_POLICY = Entry(
        name="route-policy",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="mail waits because of the rules of its route",
        step=_SEE_QUEUE,
        text="""
            Messages carry [rules](routing.md#rules-of-a-route) from another node that this node or its hosts do not
            meet. They wait or are held. So does mail whose hosts another node's sinks have yet to name, or all of whose
            hosts a sink avoids. Add their route or sink here, or override the rules with `smtpmesh queue move` or
            `queue release`.
        """,
    )
    SINK_FAILED = Entry(
        name="sink-failed",
        topic=Topic.QUEUE,
        level=WARNING,
        title="a sink fails",
        step="Fix the error that the node's log shows.",
        text="""
            A sink has failed, or does not keep up. Stored mail is retried, and held after ten failures. If the sink
            checks new mail, its `on_failure` decides whether clients get a temporary refusal. Fix the error that the
            log shows. Mail for a faulty alias leaves by itself once the table is corrected.
        """,
    )
    SINK_REFUSED = Entry(
        name="sink-refused",
        topic=Topic.QUEUE,
        level=WARNING,
        title="a store or endpoint refuses mail",
        step=_SEE_HELD,
        text="""
            A store or an endpoint has refused a message, as with HTTP 413, so it is [held](operations.md#holds). Fix
            the cause and run `smtpmesh queue release QUEUE-ID`, or tell the sender with `queue bounce`.
        """,
    )
    PROTECTED_BODY = Entry(
        name="protected-body",
        topic=Topic.QUEUE,
        level=WARNING,
        title="a filter tries to change signed mail",
        step="Let the filter only add header fields.",
        text="""
            In the last two hours, a sink such as a milter has tried to replace a signed or encrypted body, so its
            `on_failure` applied. Let the filter only add header fields (`report_safe 0` in SpamAssassin), or for signed
            mail set the sink's `signed`.
        """,
    )
    SIGNER_SKIPPED = Entry(
        name="signer-skipped",
        topic=Topic.QUEUE,
        level=NOTE,
        title="mail leaves unsigned",
        step="Let the sink return None instead of Accept.",
        text="""
            In the last day, a sink has answered [`Accept()`](sinks.md#verdicts) at `data`, so a later sink such as
            `dkim` has not signed the message. If that is intended, as for mail from other domains, give the signer a
            rule that leaves such mail out. Otherwise let the sink return `None`, and reload.
        """,
    )
    SERVER_OUT = Entry(
        name="server-out",
        topic=Topic.QUEUE,
        level=WARNING,
        title="{} does not answer",
        step="Bring that server back, or open the firewall to it. The node notices that by itself.",
        text="""
            A server that the node asks, such as the DNS resolver, a database or a milter, fails or hangs. Clients whose
            mail or login needs it get a temporary refusal, unless its sink has another `on_failure`. It is critical
            while accepted mail waits for it. Bring the server back; the node notices that by itself, and sends the
            mail. In a [mesh](mesh.md), the finding names the link if the server has never answered, because such
            requests do not pass through other nodes.

            The node learns of an outage only from mail that needs the server, and forgets it five minutes after the
            last such mail. Meanwhile it tests the server every two seconds, which Dovecot logs as failed logins of
            `smtpmesh-probe`.

            An outage of the resolver for `dns.client_names` is only a note: mail flows, but spam filters may score it
            worse.
        """,
    )
    REPEATED_FAILURES = Entry(
        name="repeated-failures",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="mail is held after repeated failures",
        step=_SEE_HELD,
        text="""
            A sink or the node's own code has failed on a message several times, so the message is held.
            `smtpmesh why QUEUE-ID` and the log have the error. Fix it, and run `smtpmesh queue release`.
        """,
    )
    CRASHING_MAIL = Entry(
        name="crashing-mail",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="a message is held because it crashes the node",
        step=_SEE_HELD,
        text="""
            The node has crashed or hung three times while it worked on one message. That message is held, and other
            mail flows. Fix the cause and release the message, or bounce or remove it. If nodes take over each other's
            mail, each can crash three times.
        """,
    )
    DAMAGED_MAIL = Entry(
        name="damaged-mail",
        topic=Topic.QUEUE,
        level=WARNING,
        title="queued mail is damaged",
        step="Check the disk, stop the node, and run: smtpmesh queue repair",
        text="""
            Queued messages cannot be read from the disk, and so are not delivered. `smtpmesh queue` lists them. Check
            the disk, stop the node and run `smtpmesh queue repair`, which saves what can be saved.
        """,
    )
    RESTORED_MAIL = Entry(
        name="restored-mail",
        topic=Topic.QUEUE,
        level=WARNING,
        title="mail is held after a restore",
        step=_SEE_HELD,
        text="""
            The queue was restored from a [backup](backup.md) or repaired. Messages that may have been sent before are
            held. Look at `smtpmesh queue --state held`, and then `queue release` them, which may send them twice, or
            `queue remove` them.
        """,
    )
    SENDMAIL_WAITS = Entry(
        name="sendmail-waits",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="mail from sendmail cannot be taken",
        step="Fix the error, such as a folder's permissions.",
        text="""
            The node cannot take mail that [`sendmail`](sendmail.md) has left on disk. The files are retried every 10
            seconds. Fix the quoted error, which is often a missing permission on the folder.
        """,
    )
    EVENTS_WAIT = Entry(
        name="events-wait",
        topic=Topic.QUEUE,
        level=WARNING,
        title="delivery events wait",
        step="Bring their endpoint back. Mail is not affected.",
        text="""
            The endpoint for [delivery events](delivery-events.md) is down, refuses them, or is not configured any more.
            Mail is not affected, and the events wait. `smtpmesh queue --class delivery-events` shows the endpoint's
            answer. After a 410, restart the node or change `[events]`.
        """,
    )
    EVENTS_DROPPED = Entry(
        name="events-dropped",
        topic=Topic.QUEUE,
        level=CRITICAL,
        title="delivery events are dropped",
        step="Bring their endpoint back. Mail is not affected.",
        text="""
            So many delivery events wait that new ones are dropped for good. Mail is not affected. Bring the endpoint
            back, free disk space, or remove `events.waiting_max`.
        """,
    )
    OVERLOADED = Entry(
        name="overloaded",
        topic=Topic.NODE,
        level=CRITICAL,
        title="node {} takes no mail",
        step="Free the resource that has run out, or raise its limit.",
        text="""
            The node is out of disk space, memory, queue entries or open files. Clients get a temporary refusal, while
            waiting mail still leaves. Free the resource that the finding names, or raise its limit. While mail waits,
            the node needs a margin before it accepts more: on the disk, that is 1.6 times `queue.free_bytes_min`.
        """,
    )
    LOW_HEADROOM = Entry(
        name="low-headroom",
        topic=Topic.NODE,
        level=WARNING,
        title="node {} is nearly full",
        step="Free the resource that runs out, or raise its limit.",
        text="""
            The node is close to being [overloaded](#overloaded). It still accepts mail, but other nodes send it less.
            Free the resource that the finding names.
        """,
    )
    NO_INODES = Entry(
        name="no-inodes",
        topic=Topic.NODE,
        level=WARNING,
        title="the disk of node {} runs out of inodes",
        step="Delete needless files on the disk of node.data_dir.",
        text="""
            The disk of `node.data_dir` can hold few or no further files, whatever space is free (`df -i`). Without
            inodes, the node refuses large messages and cannot save its state, which is critical. Delete needless files.
        """,
    )
    REPLIES_OVERDUE = Entry(
        name="replies-overdue",
        topic=Topic.NODE,
        level=CRITICAL,
        title="clients wait for node {}",
        step="Look for a slow disk, database, sink or table.",
        text="""
            A client has waited for 30 seconds or more for a reply that the node owes. Look for a sink or table that
            hangs, a slow disk, a slow keeper or database, or own clients that wait for a free connection because the
            listener's `connections_max` is reached.
        """,
    )
    QUEUE_FAILS = Entry(
        name="queue-fails",
        topic=Topic.NODE,
        level=CRITICAL,
        title="the queue of {} fails",
        step="Fix its disk or database. The node then goes on by itself.",
        text="""
            The queue's disk or database cannot be written or read, or [hangs](queue-internals.md#a-disk-that-hangs).
            Clients get a temporary refusal, and stored mail waits. Fix the disk, or
            [PostgreSQL or its standby](postgresql.md#when-the-database-fails); the node goes on by itself. If the
            queue's files were removed or replaced, let the node deliver what it still can, and then restart it.
        """,
    )
    RELOAD_REFUSED = Entry(
        name="reload-refused",
        topic=Topic.NODE,
        level=WARNING,
        title="{} refuses its configuration",
        step=_CHECK_CONFIG,
        text="""
            The configuration file has a mistake. Mail flows with the previous settings. Run `smtpmesh check-config`,
            fix the file, and reload.
        """,
    )
    WOULD_NOT_START = Entry(
        name="would-not-start",
        topic=Topic.NODE,
        level=WARNING,
        title="node {} would not start again",
        step=_CHECK_CONFIG,
        text="""
            The configuration has a mistake, the queue cannot be written, or a newly configured port is in use. Mail
            flows, but the next start would fail. Fix what the finding names; `smtpmesh check-config` lists all mistakes
            in the files.
        """,
    )
    RESTART_NEEDED = Entry(
        name="restart-needed",
        topic=Topic.NODE,
        level=WARNING,
        title="node {} needs a restart",
        step="Restart it, or undo the change and reload.",
        text="""
            A reload could not apply some changed settings. Mail flows with their previous values. Restart the node, or
            undo the change and reload.
        """,
    )
    FILE_UNUSABLE = Entry(
        name="file-unusable",
        topic=Topic.NODE,
        level=WARNING,
        title="a changed file cannot be used",
        step="Fix the file. The node reads it again by itself.",
        text="""
            A changed certificate, secret or table cannot be used. Mail flows with its previous content, but the node
            will not start with this file. Fix the file or its permissions; the node reads it again by itself.
        """,
    )
    LINES_SKIPPED = Entry(
        name="lines-skipped",
        topic=Topic.NODE,
        level=WARNING,
        title="lines of a table are ignored",
        step="Fix these lines.",
        text="""
            Lines of a [table](tables.md#changes-failures-and-limits) have mistakes and are ignored, so mail is treated
            as if they were absent. Fix the lines that the finding names. The mistake may be an invisible character.
        """,
    )
    LOG_DROPPED = Entry(
        name="log-dropped",
        topic=Topic.NODE,
        level=WARNING,
        title="node {} drops log lines",
        step="Check the reader of the log, or its disk.",
        text="""
            Log lines could not be written in the last five minutes. Mail is not affected. Check the reader of the log,
            such as the container's log driver, or the disk that it writes to.
        """,
    )
    NOTIFY_FAILS = Entry(
        name="notify-fails",
        topic=Topic.NODE,
        level=WARNING,
        title="notices cannot be sent",
        step="Fix the cause, and run: smtpmesh notify test",
        text="""
            The last [notice](notices.md) missed a target. Mail is not affected. Fix any lasting cause;
            `smtpmesh notify test` ends the warning. A node that has no host of its own for the mailbox reports this
            only while it hears of no node that sends the notices.
        """,
    )
    STATE_FILE = Entry(
        name="state-file",
        topic=Topic.NODE,
        level=WARNING,
        title="a node cannot keep its state",
        step="Check the space and the permissions of node.data_dir.",
        text="""
            A file with the use of quotas, the counts of senders, the operator's orders or the members cannot be
            written, or was damaged. Mail flows, but after a restart a limit may be exceeded, or an order or an absent
            member forgotten. Check the free space and the permissions of `node.data_dir`.
        """,
    )
    ORDERS_UNSAVED = Entry(
        name="orders-unsaved",
        topic=Topic.NODE,
        level=WARNING,
        title="orders cannot be saved",
        step=_SEE_SCHEMA,
        text="""
            The [orders](operations.md#orders) or the use of quotas cannot be saved in PostgreSQL. They are in force,
            but are lost with the data folders. If a privilege is missing, let an administrator run what
            `smtpmesh queue schema` prints.
        """,
    )
    CLUSTER_CERTIFICATE = Entry(
        name="cluster-certificate",
        topic=Topic.NODE,
        level=WARNING,
        title="a certificate of the cluster expires",
        step="Renew it: smtpmesh docs certificates",
        text="""
            The certificate of a node expires within a month, or that of the CA within half a year. It is critical in
            the last week. A node without a valid certificate cannot exchange mail with the others. See
            [renewal-fails](#renewal-fails), or [renew](certificates.md#renew-a-certificate) the certificate by hand.
        """,
    )
    RENEWAL_FAILS = Entry(
        name="renewal-fails",
        topic=Topic.NODE,
        level=WARNING,
        title="node {} cannot renew its certificate",
        step="Check that smtpmesh-authority can be reached.",
        text="""
            The node could not renew its cluster certificate if that were due now. Mail flows until it expires. Check
            that `smtpmesh-authority` [runs](certificates.md#certificates-renew-themselves) and can be reached, or set
            `cluster.manual_renewal`.
        """,
    )
    MAIL_CERTIFICATE = Entry(
        name="mail-certificate",
        topic=Topic.NODE,
        level=WARNING,
        title="a certificate for mail expires",
        step="Renew the file. The node reads it by itself.",
        text="""
            The certificate of a listener, or for a smart host, expires within two weeks, and is in the last quarter of
            its lifetime. It is critical in the last week. Clients and hosts that verify it will then refuse to send or
            take mail. Renew the file; the node uses the new one by itself.
        """,
    )
    DKIM_RECORD = Entry(
        name="dkim-record",
        topic=Topic.NODE,
        level=WARNING,
        title="a DKIM record is missing or wrong",
        step="Publish what this prints: smtpmesh dkim check",
        text="""
            DNS lacks the record of a DKIM key in use, or has another key. Receivers may refuse the mail. Publish the
            record that `smtpmesh dkim check` prints.
        """,
    )
    CORE_FULL = Entry(
        name="core-full",
        topic=Topic.NODE,
        level=NOTE,
        title="a node is limited by one core",
        step="Give it more workers: smtpmesh docs configuration#more-cpu-cores",
        text="""
            For five minutes, a process of the node has used a whole core while others were idle. More
            [workers](configuration.md#more-cpu-cores) would carry more mail.
        """,
    )
    INTERNAL_ERROR = Entry(
        name="internal-error",
        topic=Topic.NODE,
        level=WARNING,
        title="a node has met a bug",
        step="Report the traceback from its log.",
        text="""
            The node has met a bug, in smtpmesh or in a sink. The failed task is restarted, or the delivery retried. The
            finding stays for up to 15 minutes. Report the traceback from the log.
        """,
    )
    NODE_UNREACHABLE = Entry(
        name="node-unreachable",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="node {} is unreachable",
        step=_START_NODE,
        text="""
            A node has crashed, hangs, is cut off, or waits at its start (ask `health` there). Its mail waits, unless
            other nodes take it over. Start it or repair the network. If it will not come back,
            [replace](operations.md#replace-a-node) it, or run `smtpmesh node forget` with the finding's subject. If the
            subject is an address from `gossip.join`, start the node there, or remove the address and restart.
        """,
    )
    CUT_OFF = Entry(
        name="cut-off",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="node {} reaches no other node",
        step="Check its network, and then the others: smtpmesh nodes",
        text="""
            This node has lost all other nodes at once, so its mail leaves only by its own hosts. Check its network and
            firewall, and then the other nodes.
        """,
    )
    NODE_STOPPED = Entry(
        name="node-stopped",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="node {} is stopped",
        step=_START_NODE,
        text="""
            A node was shut down cleanly. Either it has mail that nobody has taken over, which waits, or it was not
            drained and has been away for five minutes. Start the node, and use `smtpmesh node leave` if it is to go. If
            it is gone for good, run `smtpmesh node forget` with the finding's subject. Before a long stop,
            [drain](operations.md#restart-a-node) the node.

            If this finding or `node-unreachable` names a pod that was removed by scaling down, its mail is on the
            volume claim `data-POD`. Keep that claim, and
            [scale up again](../deploy/helm/smtpmesh/README.md#mail-on-the-volume-of-a-removed-pod).
        """,
    )
    LINK_DOWN = Entry(
        name="link-down",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="a node cannot send mail to {}",
        step="Check its firewall and its login, or set reached_by or mesh.no_direct_link. See: smtpmesh links",
        text="""
            Some nodes cannot send mail to a peer, although gossip shows that it runs. Mail takes other nodes or hosts,
            and it is critical if a route has none. `smtpmesh links` shows the link. Open the peer's port for mail
            between nodes in the [firewall](install.md#firewall), and check the address in its `[mesh]` section.

            If the subject is a smart host, other nodes can use it. Check the firewall, the address and the login of the
            reporting node.

            If the link is [closed on purpose](mesh.md#3-name-the-closed-links), say so with `mesh.no_direct_link` for a
            peer, or `reached_by` for a smart host. Until some node has `mesh.no_direct_link`, a link to a peer that
            gossip cannot use either is only a note. So is a link to a node with `mesh.transit = false`.
        """,
    )
    RESERVE_IN_USE = Entry(
        name="reserve-in-use",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="{} sends mail over a reserve link",
        step="Repair what has failed; the mail then moves back by itself. See: smtpmesh routes",
        text="""
            A node sends mail over a [reserve](mesh.md#keep-a-metered-line-in-reserve), because no other path works.
            The finding names the link or node that has failed. It ends half a minute after the mail has moved back.
        """,
    )
    LINK_UNMATCHED = Entry(
        name="link-unmatched",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="{} in [[link]] matches no node",
        step="Compare it with the names in: smtpmesh nodes",
        text="""
            A pattern in `link.between` matches no member of the cluster, so a line that was meant as a reserve may
            carry all mail. Correct the pattern, or remove its section.
        """,
    )
    NOT_ASKED = Entry(
        name="not-asked",
        topic=Topic.CLUSTER,
        level=UNKNOWN,
        title="node {} cannot be asked",
        step=_SEE_NODES,
        text="""
            A node has refused the calls of `health`, so nothing is known about it or its mail. Use `sudo`, or see
            [`admin.peers`](operations.md#one-cluster-from-any-node).

            If the node runs but cannot be asked from here, no link leads to its gossip port. Run `health` on a node
            that reaches it, or let the nodes in between [forward calls](mesh.md#5-let-calls-pass-the-head-office).
        """,
    )
    DUPLICATE_KEY = Entry(
        name="duplicate-key",
        topic=Topic.CLUSTER,
        level=CRITICAL,
        title="two machines run as node {}",
        step="Stop the copy, and let it join as a new node.",
        text="""
            Two machines run with the key of one node, as after cloning a virtual machine. Mail that was queued at the
            time may be sent twice. The one that started later is refused. Stop the copy, delete its folder with the
            queue, and let the machine join as a new node.
        """,
    )
    DUPLICATE_NAME = Entry(
        name="duplicate-name",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="two nodes have the name {}",
        step=_SEE_NODES,
        text="""
            Two nodes with different keys run under one name, as when a replaced machine has started again. Let the old
            one deliver its mail, stop it, and [revoke](certificates.md#revoke-a-nodes-certificate) it. `smtpmesh nodes`
            shows the node ids.
        """,
    )
    CONFIGURATION_DIFFERS = Entry(
        name="configuration-differs",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="the nodes' configurations differ",
        step="On the right node, run: smtpmesh apply",
        text="""
            A section or file that should be the same everywhere differs on the named nodes, or they are out of date.
            Mail may be treated differently, or wait, depending on its node. Run `smtpmesh apply` on a node with the
            right files.

            Nodes compare `cluster.toml` and its files, except for values that `node.toml` overrides and TLS
            certificates outside the folder. Passwords are compared only among nodes with the same `cluster.secret`.

            Without a `cluster.toml`, copy the section that the finding names, and reload.
        """,
    )
    NOT_ADVERTISED = Entry(
        name="not-advertised",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="some routes or accounts are not advertised",
        step="Merge routes that have the same hosts.",
        text="""
            A smart host has more routes, or the node has more accounts, than
            [gossip carries](routing-internals.md#bounds-of-the-gossip-database). Mail flows, but the further routes
            cannot fail over through this node, and limits may not be used fully. Merge routes that differ only in their
            `domains` or `senders`, or divide the customers among several clusters.
        """,
    )
    SINK_NOT_ALONE = Entry(
        name="sink-not-alone",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="several nodes run the sink {}",
        step="Move the sink to the node.toml of one node.",
        text="""
            Several nodes run a sink that must be alone, such as [`lists`](lists.md) with the same list.
            Each keeps its own members, so a post reaches only some of them. Ask each node for `members`. Then keep the
            sink in the `node.toml` of only one node, route its mail there as in [the example](company.md), and `add`
            the missing members. With the Helm chart, give the sink a release of its own with one replica.
        """,
    )
    DRAINS_DIFFER = Entry(
        name="drains-differ",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="{} is drained on only some nodes",
        step="Repeat the drain or the undrain for all nodes.",
        text="""
            A smart host is drained on only some nodes, because the [order](operations.md#orders) was for single nodes,
            or a node takes no orders from others. Repeat `smtpmesh host drain NAME` or `smtpmesh host undrain NAME`, if
            necessary on that node.
        """,
    )
    CLOCKS_DIFFER = Entry(
        name="clocks-differ",
        topic=Topic.CLUSTER,
        level=WARNING,
        title="the clocks of the nodes differ",
        step="Synchronise the clocks with NTP.",
        text="""
            A node's clock is a minute or more away from those of the others. Mail flows, but shared limits can be
            miscounted, and reports give wrong times. Of two nodes either may be wrong. Check `timedatectl` on each.
        """,
    )
    VERSIONS_DIFFER = Entry(
        name="versions-differ",
        topic=Topic.CLUSTER,
        level=NOTE,
        title="the nodes run different versions",
        step="Finish the upgrade.",
        text="""
            The nodes run different versions, which work together, so mail flows. Finish the [upgrade](upgrade.md).
        """,
    )
    ONE_COPY = Entry(
        name="one-copy",
        topic=Topic.COPIES,
        level=WARNING,
        title="mail at {} has no second copy",
        step="Start another node that may keep the copies.",
        text="""
            Some waiting mail lacks its copy at another node, and would be lost with this node's disk. Start another
            node that may [keep the copies](second-copies.md#who-keeps-the-copies); the log's `copies.no_keeper` says
            why none does. If the finding names links, repair them, or declare them closed with `mesh.no_direct_link`.
        """,
    )
    PASSIVE_COPIES = Entry(
        name="passive-copies",
        topic=Topic.COPIES,
        level=NOTE,
        title="the mail of {} has passive copies",
        step="Start that node. If its disk is lost, run `smtpmesh node forget`.",
        text="""
            A node is away, and this one has [passive copies](second-copies.md#with-two-nodes) of its mail. Start that
            node. If its disk is lost, `smtpmesh node forget` makes the copies [held mail](#old-copies).
        """,
    )
    TAKEOVER_UNCLEAR = Entry(
        name="takeover-unclear",
        topic=Topic.COPIES,
        level=CRITICAL,
        title="node {} holds back its stored mail",
        step="If this lasts over a minute, start the other nodes or repair the network.",
        text="""
            This node was away or has lost touch with the other nodes, and does not know whether one has taken over its
            mail. It sends no older mail. While most nodes run, that usually ends by itself within a minute. Otherwise
            start the nodes that are unreachable or that the finding names, or repair the network. If they are gone for
            good, `smtpmesh node forget` sends the mail, perhaps twice.
        """,
    )
    TAKEOVER_BLOCKED = Entry(
        name="takeover-blocked",
        topic=Topic.COPIES,
        level=CRITICAL,
        title="the mail of {} is not taken over",
        step="Start that node, or another that may carry it.",
        text="""
            The mail of a dead node is not taken over: no quorum confirms its death, the copies are old, the route's
            rules exclude the running nodes, or the takeover fails. The mail waits. Start the dead node or another one
            that may carry the mail, or see [when the keeper takes over](second-copies.md#when-the-keeper-takes-over).
        """,
    )
    OLD_COPIES = Entry(
        name="old-copies",
        topic=Topic.COPIES,
        level=WARNING,
        title="mail from old copies is held",
        step=f"{_SEE_HELD}\nTo send it, perhaps a second time: smtpmesh queue release --hold 'old copy'",
        text="""
            Mail was taken over from copies that may be out of date, or the node that had taken it over was lost. It is
            held, because it may have been sent or removed. Treat it like [restored mail](#restored-mail).
        """,
    )
    DAMAGED_COPIES = Entry(
        name="damaged-copies",
        topic=Topic.COPIES,
        level=CRITICAL,
        title="second copies are damaged",
        step="Check the disk, and that the owner of the mail runs.",
        text="""
            A file with second copies of another node's mail is damaged. It is renamed to `*.damaged`. If that node is
            alive, it sends new copies, and you can delete the file. Otherwise the mail in it is lost, unless that
            node's disk can be read.
        """,
    )
    COPIES_STAY = Entry(
        name="copies-stay",
        topic=Topic.COPIES,
        level=WARNING,
        title="a drain waits for second copies",
        step="Start another node that can keep the copies.",
        text="""
            A drain of this node waits, because it keeps second copies or the record of a takeover that another node
            still needs. Mail flows. Start the node that the finding names, or another one that can keep its copies.
        """,
    )
    LOST_COMMITS = Entry(
        name="lost-commits",
        topic=Topic.DATABASE,
        level=WARNING,
        title="PostgreSQL has lost commits",
        step="Find the messages: smtpmesh docs postgresql#lost-commits",
        text="""
            After a failover or a restore, PostgreSQL lacks commits that it had confirmed. Mail from the time span in
            the finding may be lost or sent again. [Find the messages](postgresql.md#lost-commits), and tell their
            senders.
        """,
    )
    STANDBY_GONE = Entry(
        name="standby-gone",
        topic=Topic.DATABASE,
        level=WARNING,
        title="PostgreSQL lacks a standby",
        step="Bring it back, or reload if the change is intended.",
        text="""
            PostgreSQL has fewer standbys than before, or no longer waits for one. Mail flows, with less protection.
            Bring the standby back, or run `smtpmesh reload` if the change is intended.
        """,
    )
    TIMELINE_WITHHELD = Entry(
        name="timeline-withheld",
        topic=Topic.DATABASE,
        level=WARNING,
        title="a former primary of PostgreSQL would go unnoticed",
        step="Grant pg_walfile_name.",
        text="""
            PostgreSQL does not let the node call `pg_walfile_name`, so it cannot recognise a former primary. After a
            failover it could store mail there, where no other node sees it. Grant the function, or make sure that a
            former primary never comes back writable. This is only a note if `queue.store` names a single host.
        """,
    )
    CLIENT_REFUSED = Entry(
        name="client-refused",
        topic=Topic.SENDERS,
        level=WARNING,
        title="a client is turned away",
        step="Fix its password or its messages, or the setting or the filter that refuses it.",
        text="""
            A client that may relay was turned away, by SMTP or HTTP, and an application may have lost that mail. Fix
            what the finding names: a setting, a filter, the requests or the application's password. `smtpmesh find`
            lists the refused mail.

            It is a warning in these cases:

            - A setting has refused something, or a login from `allow_networks` has failed. The warning lasts for ten
              minutes.
            - One node has refused five messages in a row, of which those to one refused address count once. It lasts
              until one is accepted.
            - A login has failed from an address where that user has logged in before. It lasts until the user logs in.
            - One password has failed five times in a row, and its user used to log in elsewhere but no longer does. It
              lasts until the user logs in.

            The last three end an hour after the last refusal at the latest. Other permanent refusals are a note. A node
            remembers logins for 30 days, also across restarts. An address from which different wrong passwords have
            come, such as that of a proxy without the [PROXY protocol](load-balancer.md#haproxy), counts as "elsewhere".
        """,
    )
    SENDER_ABOVE_LIMIT = Entry(
        name="sender-above-limit",
        topic=Topic.SENDERS,
        level=WARNING,
        title="a sender is above its limit",
        step=_SEE_SENDERS,
        text="""
            A [sender](senders.md) has exceeded its limit in the last ten minutes, so its further mail is deferred,
            refused or held. A password may have leaked. Look at `smtpmesh sender list`, and use `smtpmesh sender stop`
            if the mail is spam.
        """,
    )
    SENDER_MAIL_HELD = Entry(
        name="sender-mail-held",
        topic=Topic.SENDERS,
        level=WARNING,
        title="a sender's mail is held",
        step=_SEE_SENDERS,
        text="""
            Mail is held because its sender was above a limit or stopped, or because its node was away during a
            `sender remove`. It stays until you decide: see `smtpmesh sender list`, and then `sender release`,
            `sender resume` or `sender remove`.
        """,
    )
    SENDERS_UNCHECKED = Entry(
        name="senders-unchecked",
        topic=Topic.SENDERS,
        level=WARNING,
        title="some nodes do not check senders",
        step='Set admin.peers = "change" there.',
        text="""
            Some nodes do not apply the stops of senders, so such mail can leave through them. Set
            `[admin] peers = "change"` at the nodes that the finding names.
        """,
    )
    DRAINING = Entry(
        name="draining",
        topic=Topic.ORDERS,
        level=NOTE,
        title="node {} is drained",
        step="If its mail should leave, run there: smtpmesh node undrain",
        text="""
            The node is [drained](operations.md#restart-a-node) until you run `smtpmesh node undrain`. That is critical
            while mail has no other way out.
        """,
    )
    ALL_DRAINED = Entry(
        name="all-drained",
        topic=Topic.ORDERS,
        level=CRITICAL,
        title="no node accepts mail",
        step="End the drain of a node: smtpmesh node undrain NAME",
        text="""
            Every running node is [drained](operations.md#restart-a-node) or overloaded, so all clients are turned away.
            Run `smtpmesh node undrain` on one of them. Alerts and [notices](notices.md#when-you-are-told) leave time
            for an upgrade.
        """,
    )
    HOST_DRAINED = Entry(
        name="host-drained",
        topic=Topic.ORDERS,
        level=NOTE,
        title="{} is drained",
        step="If mail should use it: smtpmesh host undrain {}",
        text="""
            A smart host is [drained](operations.md#orders) until you run `smtpmesh host undrain NAME`. That is critical
            while mail has no other way out.
        """,
    )
    PINNED = Entry(
        name="pinned",
        topic=Topic.ORDERS,
        level=NOTE,
        title="route {} is pinned",
        step="To end that: smtpmesh unpin {} --everywhere",
        text="""
            An operator has pinned a route to one next hop. It is critical while mail waits because the pinned node
            cannot take it, as when two nodes are pinned to each other. `smtpmesh unpin ROUTE --everywhere` ends it.
        """,
    )
    MAIL_HELD = Entry(
        name="mail-held",
        topic=Topic.ORDERS,
        level=NOTE,
        title="mail is on hold",
        step=_SEE_HELD,
        text="""
            An operator or a sink has put mail [on hold](operations.md#holds). See `smtpmesh queue --state held` and
            `queue cat`, and then `queue release`, `queue bounce` or `queue remove` it.
        """,
    )
    SENDER_STOPPED = Entry(
        name="sender-stopped",
        topic=Topic.ORDERS,
        level=NOTE,
        title="a sender is stopped",
        step=_SEE_SENDERS,
        text="""
            An operator has stopped senders, whose mail is accepted and held. `smtpmesh sender resume` sends it, and
            `sender remove` deletes it.
        """,
    )


CAUSES: Mapping[str, Cause] = {cause.value: cause for cause in Cause}
"""The causes by name. A node of a later release may report a name that is missing here."""
_OF_LATER_RELEASE = Words("there is trouble with {}")


def find_words(cause: str, variant: str = Variant.USUAL) -> Words:
    """Return the words for one form of a cause."""
    if cause not in CAUSES:
        return _OF_LATER_RELEASE
    entry = CAUSES[cause].entry
    return entry.variants.get(variant) or Words(entry.title, entry.step)


def find_step(cause: str, subject: str) -> str:
    """Return the next step for a reader of `health`, which does not know the variant of a finding.

    It is empty if the step depends on that, or is to read `health`. The usual step for a refusal also suits a rate.
    """
    steps = {find_words(cause, variant).step for variant in Variant if variant != Variant.RATE}
    step = find_words(cause).step
    return "" if steps != {step} or HEALTH in step else write_command(step, subject)


def write_command(step: str, subject: str) -> str:
    """Return a step with its subject, quoted for a shell."""
    return step.replace("{}", shlex.quote(subject))
