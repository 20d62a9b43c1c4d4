"""Lets a child process end with its parent, also if that is killed."""

import os
import signal
lazy import ctypes

PR_SET_PDEATHSIG = 1


def end_with_parent(parent: int, number: signal.Signals) -> bool:
    """Have the kernel signal this process when its parent ends. Return False if the process `parent` has ended already.

    This works on Linux only.
    """
    try:
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, number, 0, 0, 0)
    except OSError, AttributeError:
        return True
    return os.getppid() == parent
