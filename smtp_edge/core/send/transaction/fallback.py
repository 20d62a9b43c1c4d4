"""Makes refusals temporary if they may be caused by a connection that is weaker than the server usually offers.

After a failed TLS handshake the client connects again without TLS, and after a hang-up on EHLO it sends HELO. The fault
may have been a passing one. A server that demands TLS then refuses the mail, often with 5yz, although a retry would
succeed. No I/O.

    connection                     a 5yz reply is replaced by 451
    no TLS after a failed try      always, unless it says that the mailbox does not exist (5.1.1)
    HELO after a hang-up on EHLO   if it is 530, has the status 5.7.z, or mentions TLS, SSL or encryption
"""

import re

from smtp_edge.core.send.attempt import SoftenedRefusal
from smtp_edge.core.send.connection.connector import Fallback
from smtp_edge.core.send.transaction.result import TransactionProgress
from smtp_edge.reply import TEXT_MAX, Reply

NO_MAILBOX = "5.1.1"
_ABOUT_TLS = re.compile(r"tls|ssl|encrypt", re.IGNORECASE)


def soften_refusals(fallback: Fallback, progress: TransactionProgress, reply: Reply) -> Reply:
    """Replace the doubtful permanent refusals in `progress` by temporary ones, and return `reply` treated likewise."""
    progress.refusal = progress.refusal and _soften(fallback, progress.refusal)
    progress.replies = [_soften(fallback, item) for item in progress.replies]
    progress.finals = [_soften(fallback, item) for item in progress.finals]
    return _soften(fallback, reply)


def _soften(fallback: Fallback, reply: Reply) -> Reply:
    """Return a 451 in place of a 5yz reply that the weaker connection may have caused, or else the reply itself."""
    if not reply.permanent or reply.status == NO_MAILBOX:
        return reply
    is_about_security = reply.code == 530 or reply.status[:3] == "5.7" or _ABOUT_TLS.search(reply.text)
    if fallback is Fallback.CLEAR or is_about_security:
        return SoftenedRefusal(451, f"{fallback.value}, the host replied: {reply}"[:TEXT_MAX], "4.7.5")
    return reply
