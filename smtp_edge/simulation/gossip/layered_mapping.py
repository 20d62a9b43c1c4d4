"""Provides a copy-on-write mapping, with which the nodes of a large simulation share one initial database."""

from collections.abc import Iterator, Mapping, MutableMapping


class Layered[K, V](MutableMapping[K, V]):
    """A mapping that stores its own changes on top of a shared `base` mapping, which it never modifies."""

    __slots__ = ("_base", "_count", "_gone", "_own")

    def __init__(self, base: Mapping[K, V]) -> None:
        self._base = base
        self._own: dict[K, V] = {}
        self._gone: set[K] = set()
        self._count = len(base)

    def get(self, key: K, default: V | None = None) -> V | None:  # type: ignore[override]
        """Return a value, as `dict.get` does. This is called for every record, so it avoids exceptions."""
        value = self._own.get(key)
        if value is not None:
            return value
        return default if key in self._gone else self._base.get(key, default)

    def __getitem__(self, key: K) -> V:
        if key in self._own:
            return self._own[key]
        if key in self._gone:
            raise KeyError(key)
        return self._base[key]

    def __setitem__(self, key: K, value: V) -> None:
        if key not in self:
            self._count += 1
        self._own[key] = value
        self._gone.discard(key)

    def __delitem__(self, key: K) -> None:
        if key not in self:
            raise KeyError(key)
        self._count -= 1
        self._own.pop(key, None)
        if key in self._base:
            self._gone.add(key)

    def __contains__(self, key: object) -> bool:
        return key in self._own or (key in self._base and key not in self._gone)

    def __iter__(self) -> Iterator[K]:
        yield from self._own
        for key in self._base:
            if key not in self._own and key not in self._gone:
                yield key

    def __len__(self) -> int:
        return self._count
