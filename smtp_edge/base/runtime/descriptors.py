"""Raises the process's limit on file descriptors, and reserves a part of it that SMTP clients cannot use up.

Without a reserve, clients could take every descriptor. The node could then neither connect to a smart host nor write a
message, and further clients would be cut off without a reply.
"""

import os
import resource
from pathlib import Path

LIMIT_MAX = 1_048_576
"""The limit on open files is not raised beyond this, because some libraries loop over all possible descriptors."""
RESERVED_SHARE = 0.25
RESERVED_MAX = 4096
"""Most descriptors that are reserved for next hops, peers and the queue's files."""
_OPEN = Path("/proc/self/fd")


def raise_limit() -> None:
    """Raise the limit on open files as far as permitted.

    The usual limit of 1,024 exists for programs that use `select`.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, LIMIT_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def get_limit() -> int:
    """Return the number of descriptors that this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return LIMIT_MAX if soft == resource.RLIM_INFINITY else soft


def find_client_limit() -> int:
    """Return the lowest descriptor number that a client may not use.

    The kernel always assigns the lowest free number, so a descriptor's number shows how many are in use.
    """
    limit = get_limit()
    return limit - min(int(limit * RESERVED_SHARE), RESERVED_MAX)


def count_open() -> int:
    """Return the number of open descriptors, or 0 if the system does not tell."""
    try:
        return len(os.listdir(_OPEN))
    except OSError:
        return 0
