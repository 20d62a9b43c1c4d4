"""A provider whose rolling quota has room for a message now and then."""

from __future__ import annotations

import threading

from tests.support.servers.keeper import Keeper


class CappedProvider(Keeper):
    """Takes as many messages with the text `mark` as it has `room` for, and answers further ones with `reply`."""

    def __init__(self, mark: bytes, reply: str) -> None:
        super().__init__(answer_after_s=0.05, lacks=["PIPELINING"])
        self.room = 0
        self._mark = mark
        self._reply = reply
        self._lock = threading.Lock()

    def refuse_data(self, data: bytes) -> str:
        if self._mark not in data:
            return ""
        with self._lock:
            if not self.room:
                return self._reply
            self.room -= 1
            return ""
