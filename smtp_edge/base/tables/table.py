"""The interface that every type of table implements."""

from abc import ABC, abstractmethod
from collections.abc import Sequence

from smtp_edge.base.runtime.watched_files import FileOwner


class LookupFailed(Exception):
    """Raised if a table cannot answer now. The mail must be deferred, because the key may be in the table."""


class BadEntry(LookupFailed):
    """Raised if a table has answered, but its entries for a key cannot be used, for example because of a loop."""


class LookupTable(FileOwner, ABC):
    """A table that maps keys to values, such as a file or a database."""

    takes_partial_keys = True
    """False if the table is asked only about a whole address or name, because its patterns can match the parts."""

    @abstractmethod
    async def lookup(self, key: str) -> str | None:
        """Return the value of a key, or None if there is none. Raises LookupFailed, OSError or TimeoutError."""

    def list_values(self) -> list[str]:
        """Return the values that are known without a look-up, for checking a configuration. A server has none."""
        return []

    async def may_have_names(self) -> bool:
        """Return False if all keys are known to be IP addresses or networks."""
        return True

    async def lookup_each(self, keys: Sequence[str]) -> list[str | None]:
        """Return what `lookup` returns for each of the keys."""
        return [await self.lookup(key) for key in keys]
