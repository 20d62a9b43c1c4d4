"""Defines what the log of outages (`outage_log`) shares with the commands that read it."""

import enum

FLAP_S = 300
"""Faults of one kind with at most this time between them are one outage. A higher value joins unrelated ones."""
BLIND_S = 20
"""If two looks are further apart, the process was frozen or the clock has jumped, and the time was not observed."""


class Kind(enum.StrEnum):
    """What a spell says about its subject. The values are stored."""

    WATCHED = "watched"
    """The node knew whether the subject works."""
    FAILURE = "failure"
    QUOTA = "quota"
    DRAIN = "drain"
    STOP = "stop"
