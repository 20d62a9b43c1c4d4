"""A provider whose rolling quota has room for a message now and then."""

import threading

from tests.support.servers.keeper import Keeper


class CappedProvider(Keeper):
    """Takes as many messages as it has `room` for, and answers further ones with `reply`."""

    def __init__(self) -> None:
        super().__init__(answer_after_s=0.05, lacks=["PIPELINING"])
        self.room = 0
        self.reply = ""
        self._lock = threading.Lock()

    def refuse_data(self, data: bytes) -> str:
        with self._lock:
            if not self.room:
                return self.reply
            self.room -= 1
            return ""
