"""A set of queue ids that finds its lowest one without reading them all."""

import heapq
from collections.abc import Iterable


class IdSet:
    """A set with a heap beside it. A removed id stays in the heap until it is at the top, or most are like it."""

    def __init__(self) -> None:
        self._ids: set[str] = set()
        self._heap: list[str] = []

    def __len__(self) -> int:
        return len(self._ids)

    def __contains__(self, queue_id: str) -> bool:
        return queue_id in self._ids

    def add(self, queue_id: str) -> None:
        self._ids.add(queue_id)
        heapq.heappush(self._heap, queue_id)

    def discard_all(self, queue_ids: Iterable[str]) -> None:
        self._ids.difference_update(queue_ids)
        if len(self._heap) > 2 * len(self._ids):
            self._heap = sorted(self._ids)

    def clear(self) -> None:
        self._ids.clear()
        self._heap.clear()

    def find_lowest(self) -> str:
        """Return the lowest id, or an empty string if there is none."""
        while self._heap and self._heap[0] not in self._ids:
            heapq.heappop(self._heap)
        return self._heap[0] if self._heap else ""
