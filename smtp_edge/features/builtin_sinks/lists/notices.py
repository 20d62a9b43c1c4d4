"""Composes the automatic messages of a mailing list, such as confirmation requests and notices to its owners.

    effect                                          to
    confirm ACTION TO ADDRESSES TOKEN               who asked: reply, and it is done
    welcome ADDRESS, goodbye ADDRESS                that address
    note TO KIND [WHAT]                             that address; the texts are below
    members TO ADDRESS...                           that owner
    ask-owners ADDRESS TOKEN                        the owners: somebody asks to join
    held AUTHOR SUBJECT REASON TOKEN...             the owners: a post waits; to approve, to refuse, and to reply
    undecided TO TOKEN                              who has replied to that without a decision
    refused AUTHOR SUBJECT MESSAGE-ID               the author of a held post
    disabled ADDRESS                                the owners: a member's mail comes back
    failed ADDRESS SUBJECT REASON                   the owners: a post has not reached a member
    undelivered TO SUBJECT MESSAGE-ID STATUS        the sender of mail that has not reached an owner
    skipped TO KIND LINE                            that address: a line of its request was not obeyed

All these messages have an Auto-Submitted header (RFC 3834 section 3), and ask for no bounce. Their envelope sender is
the list's bounce address, because some providers refuse an empty one. Mail to that address is never answered, so no
loop can begin there.
"""

import email.policy
import email.utils
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from email.headerregistry import Address
from email.message import EmailMessage

from router.addresses import canonical_domain
from smtp_edge.features.builtin_sinks.lists.addresses import MailingList, Role
from smtp_edge.features.builtin_sinks.lists.commands import COMMANDS_MAX, OWNER_COMMANDS_MAX
from smtp_edge.features.builtin_sinks.lists.held_copy import HeldCopy
from smtp_edge.features.builtin_sinks.lists.posts import list_fields
from smtp_edge.features.builtin_sinks.lists.requests import TEXT_BYTES_MAX
from smtp_edge.features.builtin_sinks.lists.store import Effect
from smtp_edge.sinks.api import Mail, Notify, Recipient
from smtp_edge.sinks.message.fields import LINE_BYTES_MAX, make_field

_HOW_TO_DECIDE = 'Reply with "approve" or "refuse" as the first word.'
_OF_NOTICES = ("Precedence", "List-Id", "List-Help", "X-Loop")
"""The header fields that a mailing list adds to its automatic messages as well as to posts."""
_FOOT = "\n\n-- \n{name} <{address}>\nHelp: {request}, Subject: help\nPeople: {owner}\n"
_ASKS = {
    "join": "Somebody, probably you, asked to subscribe this address to the list.",
    "leave": "Somebody, probably you, asked to unsubscribe this address from the list.",
    "add": "As an owner of the list you asked to add these addresses:\n\n{what}",
    "remove": "As an owner of the list you asked to remove these addresses:\n\n{what}",
}
_NOTES = {
    "help": (
        "Commands, as the subject or line by line in the text of a mail to\n{request}:\n\n"
        "  help, info           this text, about the list\n"
        "  join, leave          join or leave the list\n"
        "  confirm TOKEN        confirm what you have asked for\n"
        "  add ADDRESS, remove ADDRESS, members      for owners\n\n"
        "The answer quotes each line that was not obeyed."
    ),
    "info": "{name} <{address}>\n\nPosts are taken from {posts}; those of others are {others}.\nJoining is {joins}.",
    "member": "This address is a member of the list already.",
    "no-member": "This address is not a member of the list.",
    "no-token": "This confirmation is unknown, has already been used, or has expired.",
    "no-address": "This is not an address: {what}",
    "for-owners": "Only owners of the list may do that.",
    "request": "Your request has been read.",
    "owners-decide": "The owners of the list have been asked whether you may join.",
    "held": "Your mail is waiting for approval by an owner of the list: {what}",
}
_SKIPPED = {
    "no-command": "These lines are not commands:",
    "no-address": "These lines were not obeyed, because a part of each is not an address:",
    "quotation": "These lines were not obeyed, because they begin with >:",
    "two-commands": "These lines were not obeyed, because each asks both to add and to remove:",
    "attachment": "Attachments of these types were not read. Paste their lines into the text:",
    "empty": "These lines were not obeyed, because they name no address:",
    "no-member": "These lines were not obeyed, because the address is not a member:",
    "for-owners": "Only owners of the list may give these commands:",
    "too-many": (
        f"A message may have {COMMANDS_MAX} commands, or {OWNER_COMMANDS_MAX} from an owner. Send these again:"
    ),
    "too-long": f"Only {TEXT_BYTES_MAX // 1024} KiB of text are read. Send this line and all later ones again:",
    "long-subject": "The subject was not obeyed, because it is too long. Write it into the text:",
    "more": "The number of further lines that were not obeyed:",
}
"""The headings under which an answer quotes the lines of a request."""


@dataclass(slots=True)
class _Notice:
    """A notice before it is made into a message."""

    to: tuple[str, ...]
    subject: str
    text: str
    by: str = ""
    """The From address, if it is not the list's request address."""
    reply_to: str = ""
    """The Message-ID to which the notice refers, if it is not that of the message which is being answered."""
    post: bytes = b""
    """A message in 7-bit form, which is attached."""


class ListNotices:
    """Composes the automatic messages of one mailing list, such as confirmation requests.

    `reply_to` is the Message-ID of the message that is being answered, or an empty string.
    """

    def __init__(self, of: MailingList, reply_to: str = "") -> None:
        self._of = of
        self._reply_to = reply_to
        self._words = {
            "name": of.name,
            "address": of.address,
            "request": of.address_of(Role.REQUEST),
            "owner": of.address_of(Role.OWNER),
            "posts": {"anyone": "anyone", "members": "members", "owners": "owners"}[of.posts],
            "others": {"hold": "held for the owners", "refuse": "refused"}[of.others],
            "joins": {"open": "open to everybody", "closed": "decided by the owners"}[of.joins],
        }

    def write_all(self, effects: Sequence[Effect], held_copy: HeldCopy | None = None) -> list[Mail]:
        """Compose the notices for the effects of one message. Its skipped lines go into the first one to its author.

        A notice about a held post attaches its `held_copy`, which is None if the post must not be shown.
        """
        skipped = [effect for effect in effects if effect[0] == "skipped"]
        notices = [self._write(effect, held_copy) for effect in effects if effect[0] != "skipped"]
        if skipped:
            author = skipped[0][1]
            if all(notice.to != (author,) for notice in notices):
                notices.append(self._write(("note", author, "request"), None))
            answer = next(notice for notice in notices if notice.to == (author,))
            answer.text += _quote_skipped(skipped)
        return [self._compose(notice) for notice in notices]

    def _write(self, effect: Effect, held_copy: HeldCopy | None) -> _Notice:
        """Write the notice that `effect`, a keyword with its arguments, describes."""
        match effect:
            case ("confirm", action, to, what, token):
                return self._confirm((to,), token, _ASKS[action].format(what=what))
            case ("ask-owners", address, token):
                return self._confirm(self._of.owners, token, f"{address} asks to join the list.")
            case ("welcome", address):
                text = "You are a member of the list now. To leave it, write to\n" + self._of.address_of(Role.LEAVE)
                return _Notice((address,), f"Welcome to {self._of.name}", text)
            case ("goodbye", address):
                return _Notice((address,), f"You have left {self._of.name}", "You are no longer a member of the list.")
            case ("note", to, kind, *what):
                text = _NOTES[kind].format(**self._words, what=" ".join(what))
                return _Notice((to,), f"{self._of.name}: {'your post waits' if kind == 'held' else kind}", text)
            case ("members", to, *addresses):
                return _Notice((to,), f"Members of {self._of.name}: {len(addresses)}", "\n".join(sorted(addresses)))
            case ("undelivered", to, subject, message_id, status):
                text = (
                    f"Your mail to {self._of.address_of(Role.OWNER)} has not reached one or more of the owners.\n\n"
                    f"  Subject:  {subject}\n  Status:   {status}"
                )
                return _Notice((to,), f"{self._of.name}: your mail was not delivered", text, reply_to=message_id)
        return self._write_about_posts(effect, held_copy)

    def _write_about_posts(self, effect: Effect, held_copy: HeldCopy | None) -> _Notice:
        """Write the notice about a held, refused or failed post, or a suspended member.

        Raises ValueError for another effect.
        """
        match effect:
            case ("held", author, subject, reason, approve, refuse, *deciding):  # 0.7.0 stored no third token
                text = (
                    f"A post to {self._of.address} waits for you: {reason}.\n\n"
                    f"  From:     {author}\n  Subject:  {subject}\n\n"
                    f"{_describe_copy(held_copy)}\n{_HOW_TO_DECIDE}\n\n"
                    f"Any mail to this address also approves it:\n  {self._of.address_of(Role.CONFIRM, approve)}\n"
                    f"Any mail to this address refuses it:\n  {self._of.address_of(Role.CONFIRM, refuse)}\n\n"
                    "If nobody decides, it is removed in a month."
                )
                by = self._of.address_of(Role.CONFIRM, *deciding)
                post = held_copy.content if held_copy is not None else b""
                return _Notice(self._of.owners, f"{self._of.name}: a post waits", text, by, post=post)
            case ("undecided", to, token):
                text = f"Your reply has decided nothing.\n{_HOW_TO_DECIDE}"
                by = self._of.address_of(Role.CONFIRM, token)
                return _Notice((to,), f"{self._of.name}: the post is still held", text, by)
            case ("refused", author, subject, message_id):
                text = f"The owners of the list have refused your post.\n\n  Subject:  {subject}"
                return _Notice((author,), f"{self._of.name}: your post was refused", text, reply_to=message_id)
            case ("full", author, subject, message_id):
                text = f"The list has too many posts that wait for approval. Try again later.\n\n  Subject:  {subject}"
                return _Notice((author,), f"{self._of.name}: your post was refused", text, reply_to=message_id)
            case ("disabled", member):
                text = f"Mail to {member} bounces. The address is suspended until it joins again."
                return _Notice(self._of.owners, f"{self._of.name}: a member cannot be reached", text)
            case ("failed", member, subject, reason):
                text = (
                    f"A post to {self._of.address} has not reached {member}.\n\n"
                    f"  Subject:  {subject}\n  Reason:   {reason}\n\n"
                    "It may have failed for other members too. You get no further notice about this post."
                )
                return _Notice(self._of.owners, f"{self._of.name}: a post has failed", text)
        raise ValueError(f"no letter for {effect[0]}")

    def _confirm(self, to: tuple[str, ...], token: str, text: str) -> _Notice:
        whole = f"{text}\n\nIf that is right, reply to this mail, and leave the subject as it is.\nIf not, do nothing."
        return _Notice(to, f"confirm {token}", whole, by=self._of.address_of(Role.CONFIRM, token))

    def _compose(self, notice: _Notice) -> Mail:
        """Build the message of a notice, with the list's footer."""
        to = notice.to
        whole = notice.text + _FOOT.format(**self._words)
        plain = all(word.isascii() for word in (*to, self._of.address))
        letter = EmailMessage(policy=email.policy.SMTP if plain else email.policy.SMTPUTF8)
        letter["From"] = Address(self._of.name, addr_spec=notice.by or self._of.address_of(Role.REQUEST))
        if notice.by:  # a provider, or the sink `rewrite`, may replace From
            letter["Reply-To"] = Address(addr_spec=notice.by)
        letter["Subject"] = notice.subject
        letter["Date"] = email.utils.localtime()
        letter["Message-ID"] = email.utils.make_msgid(domain=canonical_domain(self._of.domain))
        answers = notice.reply_to or self._reply_to
        letter["Auto-Submitted"] = "auto-replied" if answers else "auto-generated"
        letter["X-Auto-Response-Suppress"] = "All"  # Exchange goes by this field
        letter["X-List-Administrivia"] = "yes"
        # EmailMessage would make encoded words of long message ids and of List-Id, against RFC 2047 section 5.
        # It also refuses a recipient whose local part is not ASCII.
        fields = [("To", ",\r\n ".join(to))]
        fields += [("In-Reply-To", answers), ("References", answers)] if answers else []
        fields += [(name, value) for name, value in list_fields(self._of) if name in _OF_NOTICES]
        is_short_ascii = whole.isascii() and max(map(len, whole.splitlines())) <= LINE_BYTES_MAX
        letter.set_content(whole, cte="7bit" if is_short_ascii else "quoted-printable")
        content = _attach(letter, notice.post) if notice.post else letter.as_bytes()
        recipients = tuple(Recipient(address, notify=Notify.NEVER) for address in to)
        header = b"".join(make_field(name, value).raw for name, value in fields)
        return Mail(self._of.address_of(Role.BOUNCES), recipients, header + content)


def _describe_copy(held_copy: HeldCopy | None) -> str:
    if held_copy is None:
        return "The post is not attached, because its author has demanded TLS for it."
    return "The post is attached." if held_copy.is_whole else "Only the start of the post's text is attached."


def _attach(letter: EmailMessage, post: bytes) -> bytes:
    """Return a letter with an attached message. The `email` package would refold it, and so break its signatures."""
    boundary = secrets.token_hex(16)
    letter.make_mixed(boundary)
    end = f"--{boundary}--\r\n".encode()
    start = (
        f'--{boundary}\r\nContent-Type: message/rfc822\r\nContent-Disposition: attachment; filename="post.eml"\r\n\r\n'
    )
    return b"".join([letter.as_bytes().removesuffix(end), start.encode(), post, b"\r\n", end])


def _quote_skipped(skipped: Sequence[Effect]) -> str:
    """Return the paragraphs that quote the skipped lines of a request, one for each reason."""
    lines_by_kind: dict[str, list[str]] = {}
    for _, _, kind, line in skipped:
        lines_by_kind.setdefault(kind, []).append(f"> {line}")
    return "".join(f"\n\n{_SKIPPED[kind]}\n" + "\n".join(lines) for kind, lines in lines_by_kind.items())
