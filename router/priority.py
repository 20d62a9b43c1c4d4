"""The priorities of mail, and the part of a busy next hop that each of them gets."""

import enum
from collections.abc import Mapping
from typing import Final


class Priority(enum.IntEnum):
    """How urgent a message is. Lower values are sent first. The values are stored in the queue and sent to peers."""

    HIGH = -1
    NORMAL = 0
    LOW = 1


NORMAL: Final = Priority.NORMAL
"""The priority of mail for which no route sets another one."""
WORDS: Mapping[Priority, str] = {priority: priority.name.lower() for priority in Priority}
"""The spelling of each priority in the configuration: `high`, `normal` or `low`."""
PRIORITIES: Mapping[str, Priority] = {word: priority for priority, word in WORDS.items()}
"""The priorities by their spelling in the configuration."""
WEIGHTS: Mapping[Priority, int] = {Priority.HIGH: 16, Priority.NORMAL: 4, Priority.LOW: 1}
"""How many messages of each priority a next hop gets in one round, while mail of several priorities waits for it."""
