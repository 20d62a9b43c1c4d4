"""Applies the commands that people mail to a list to the list's state.

    command                       who            what it does
    help, info                    anyone         how to, about the list
    join, leave                   anyone         asks for a confirmation; a closed list then asks its owners
    confirm TOKEN                 who has it     does what was asked for (also: approve, refuse)
    add ADDRESS, remove ADDRESS   owners         asks that owner for a confirmation, once for all lines of a mail
    members                       owners         who is on it

Each line of a request (`requests.py`) is obeyed, or quoted in the answer with the reason. Because the From header can
be forged, a command that changes the list takes effect only after it has been confirmed with a token that the list
mails back.
"""

from collections.abc import Sequence

from smtp_edge.features.builtin_sinks.lists.addresses import MailingList
from smtp_edge.features.builtin_sinks.lists.requests import ListCommand
from smtp_edge.features.builtin_sinks.lists.store import Effect, State

COMMANDS_MAX = 10
"""Most mailing list commands that are executed from one message, unless a list owner sent the message."""
OWNER_COMMANDS_MAX = 2000
ANSWERS_MAX = 10
"""Most replies that a mailing list sends to one address in a day, unless it is an owner's.

This limits the harm of forged requests and mail loops.
"""
OWNER_ANSWERS_MAX = 100
"""Most replies in a day to an owner's messages that have no command for owners. This ends a loop with a responder."""
WAITING_MAX = 10_000
"""Most requests, such as subscriptions, that may wait for confirmation in one list. Further ones get no reply."""
QUOTED_MAX = 20
"""Most lines that an answer quotes, unless it is for an owner. The request may be forged to send text to a victim."""
QUOTED_CHARACTERS_MAX = 200
_FOR_OWNERS = ("add", "remove", "members")


def obey(state: State, of: MailingList, author: str, commands: Sequence[ListCommand]) -> list[Effect]:
    """Execute the commands that `author` mailed to the list `of` in one message, and return the notices to send."""
    owner = of.is_owner(author)
    if not _may_answer(state, author, commands, owner=owner):
        return []
    chosen: list[ListCommand] = []
    skipped: list[Effect] = []
    for command in commands:
        if fault := _find_fault(state, command, len(chosen), owner=owner):
            skipped.append(("skipped", author, fault, command.line[:QUOTED_CHARACTERS_MAX]))
        else:
            chosen.append(command)
    if not owner and len(skipped) > QUOTED_MAX:
        skipped[QUOTED_MAX:] = [("skipped", author, "more", str(len(skipped) - QUOTED_MAX))]
    effects = _obey_batches(state, author, chosen)
    for command in chosen:
        if command.word not in ("add", "remove"):
            effects += _obey_one(state, of, author, command)
    return [*dict.fromkeys(effects), *skipped]


def _may_answer(state: State, author: str, commands: Sequence[ListCommand], *, owner: bool) -> bool:
    """Return True if a message is exempt from the limits on answers, or else count it and compare."""
    words = [command.word for command in commands if not command.fault]
    if owner:
        is_exempt = any(word in (*_FOR_OWNERS, "confirm") for word in words)
        return is_exempt or state.may_answer(author, OWNER_ANSWERS_MAX)
    if words.count("confirm") == len(commands) <= COMMANDS_MAX:
        return True
    return state.waiting_count() < WAITING_MAX and state.may_answer(author, ANSWERS_MAX)


def _find_fault(state: State, command: ListCommand, obeyed_count: int, *, owner: bool) -> str:
    """Return the keyword of the reason why a command is not obeyed, or an empty string."""
    if command.fault:
        return command.fault
    if command.word in _FOR_OWNERS and not owner:
        return "for-owners"
    if obeyed_count >= (OWNER_COMMANDS_MAX if owner else COMMANDS_MAX):
        return "too-many"
    if command.word == "remove" and not state.is_member(command.argument):
        return "no-member"
    return ""


def _obey_one(state: State, of: MailingList, author: str, command: ListCommand) -> list[Effect]:
    match command.word:
        case "join":
            return _join(state, author)
        case "leave" if not state.is_member(author):
            return [("note", author, "no-member")]
        case "leave":
            return [("confirm", "leave", author, author, state.make_token("leave", author))]
        case "confirm":
            return confirm(state, of, author, command.argument, command.decision)
        case "members":
            return [("members", author, *state.members())]
    return [("note", author, command.word)]


def _join(state: State, author: str) -> list[Effect]:
    """Ask the author of a request to join for a confirmation."""
    if state.gets_mail(author):
        return [("note", author, "member")]
    return [("confirm", "join", author, author, state.make_token("join", author))]


def _obey_batches(state: State, author: str, commands: Sequence[ListCommand]) -> list[Effect]:
    """Ask an owner for one confirmation of all `add` commands, and one of all `remove` commands."""
    effects: list[Effect] = []
    for word in ("add", "remove"):
        named = "\n".join(dict.fromkeys(command.argument for command in commands if command.word == word))
        if named:
            effects.append(("confirm", word, author, named, state.make_token(word, named)))
    return effects


def confirm(state: State, of: MailingList, author: str, token: str, decision: str) -> list[Effect]:
    """Carry out the pending action, such as a subscription, that `token` confirms.

    Return what the list must do next: send notices, or release a held post. The token in the From address of a notice
    about a post stands for the `decision` of the reply, and stays valid if there is none.
    """
    pending = state.find_token(token)
    if pending is None:
        return [("note", author, "no-token")] if state.may_answer(author, ANSWERS_MAX) else []
    action, argument = pending
    if action == "decide":
        if not decision:
            return [("undecided", author, token)] if state.may_answer(author, ANSWERS_MAX) else []
        action = decision
    state.remove_token(token)
    match action:
        case "join" if of.joins == "closed" and not (of.is_owner(argument) or state.is_member(argument)):
            return [("ask-owners", argument, state.make_token("add", argument)), ("note", argument, "owners-decide")]
        case "join" | "add":
            added = [address for address in argument.split("\n") if not state.gets_mail(address)]
            for address in added:
                state.add(address)
            return [("welcome", address) for address in added]
        case "leave" | "remove":
            return [("goodbye", address) for address in argument.split("\n") if state.remove(address)]
        case "approve":
            return [("release", argument)] if state.decide(argument) is not None else []
    return _refuse_post(state, argument)


def _refuse_post(state: State, identity: str) -> list[Effect]:
    """Record that an owner has refused a held post, and return the notice for its author if one is wanted."""
    post = state.decide(identity)
    if post is None:
        return []
    state.forget_digest(identity)
    author, subject, message_id = post
    return [("refused", author, subject, message_id)] if author else []
