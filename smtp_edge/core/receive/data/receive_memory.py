"""Limits the memory that all sessions of a node together use for incoming mail. The effect depends on the usage:

    below 90 %      normal operation
    above           MAIL is answered 452; messages that are arriving go to spool files, whatever their size
    at the limit    connections are answered 421

Messages that have arrived belong to the queue, where `queue.active_max` bounds them. Large messages that may be passed
on from memory without being stored count here until they are delivered; they may use a quarter of the budget, and
further ones go to spool files. The bodies of large HTTP requests count in that quarter too.
"""

HIGH_SHARE = 0.9
"""The share of the memory for incoming mail that mail data may use. The rest is left for unprocessed input."""
LARGE_SHARE = 0.25
"""The share of the memory for incoming mail that large messages may use. Beyond it, they go to spool files."""


class ReceiveMemory:
    """Limits the memory for mail data that is being received."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.kept_bytes = 0
        """Size of the mail data in memory."""
        self.large_bytes = 0
        """How many of the bytes of mail data in memory belong to large messages, which have a limit of their own."""
        self.unread_bytes: dict[int, int] = {}
        """The size of the unprocessed input in each listener's sessions, by the listener's `id()`.

        Updated periodically.
        """

    @property
    def full(self) -> bool:
        """True if so much memory is in use that no more connections are accepted."""
        return self.kept_bytes + sum(self.unread_bytes.values()) >= self.bytes_max

    def take(self, size_bytes: int) -> bool:
        """Reserve memory until `give_back` is called. Return False if there is not enough."""
        if self.kept_bytes + size_bytes > self.bytes_max * HIGH_SHARE:
            return False
        self.kept_bytes += size_bytes
        return True

    def give_back(self, size_bytes: int) -> None:
        """Release memory that `take` has reserved."""
        self.kept_bytes -= size_bytes

    def take_large(self, size_bytes: int) -> bool:
        """Reserve memory for a large message until `give_back_large` is called. Return False if there is not enough."""
        if self.large_bytes + size_bytes > self.bytes_max * LARGE_SHARE or not self.take(size_bytes):
            return False
        self.large_bytes += size_bytes
        return True

    def give_back_large(self, size_bytes: int) -> None:
        """Release memory that `take_large` has reserved."""
        self.large_bytes -= size_bytes
        self.give_back(size_bytes)
