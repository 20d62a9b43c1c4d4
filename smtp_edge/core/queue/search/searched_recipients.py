"""Says which recipients of a message a search names, so that their own fates are shown. This module does no I/O."""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass

from smtp_edge.core.queue.search.query import (
    Condition,
    Field,
    Searchable,
    build_condition,
    matches_recipient,
    split_prefix,
)


@dataclass(frozen=True, slots=True)
class SearchedRecipients:
    """The parts of a search that can name recipients."""

    required: tuple[Condition, ...] = ()
    """The conditions that only a recipient can meet."""
    words: tuple[Condition, ...] = ()
    """The words without a field. Such a word names the recipients that it matches, unless it matches the sender."""

    @classmethod
    def read(cls, recipients: Iterable[str], words: Iterable[str]) -> SearchedRecipients:
        """Read the recipients and the words of a search."""
        split = [split_prefix(word) for word in words if word.strip()]
        required = [build_condition(Field.RECIPIENT, recipients)]
        required += [build_condition(Field.RECIPIENT, [text]) for field, text in split if field is Field.RECIPIENT]
        plain = (build_condition(Field.RECIPIENT, [text]) for field, text in split if field is None)
        return cls(tuple(filter(None, required)), tuple(plain))

    def select(self, sender: str, recipients: Iterable[str], given: Mapping[str, Sequence[str]] = {}) -> set[str]:
        """Return the named ones among some recipients. `given` has the addresses that the client gave for them.

        Those are named who meet all conditions, as for an address and its domain. If nobody does, each condition names
        its own, as for two addresses.
        """
        addresses = list(recipients)

        def find_matching(condition: Condition) -> set[str]:
            return {it for it in addresses if matches_recipient(condition, [it, *given.get(it, ())])}

        groups = list(map(find_matching, self.required))
        if not all(groups):
            return set()
        groups += filter(None, (find_matching(word) for word in self.words if not matches_recipient(word, [sender])))
        return set.intersection(*groups) or set.union(*groups) if groups else set()

    def select_stored(self, facts: Searchable) -> set[str]:
        """Return the named recipients of a stored message."""
        if not (self.required or self.words):
            return set()
        given = facts.original.trace_back() if facts.original else {}
        return self.select(facts.sender, (str(packed[0]) for packed in facts.recipients if packed), given)


def list_targets(facts: Searchable, given: Container[str]) -> set[str]:
    """Return the recipients of a stored message that came from some of the client's addresses."""
    pairs = facts.original.recipients if facts.original else ()
    return {address for source, addresses in pairs if source in given for address in addresses}


def suggest_tags(word: str) -> str:
    """Return the pattern for an address with any +tag, or an empty string unless the word is a plain address."""
    local, _, domain = split_prefix(word)[1].rpartition("@")
    is_plain = local and set(local).isdisjoint('+*?"< ')
    return f"{local}+*@{domain}" if is_plain else ""
