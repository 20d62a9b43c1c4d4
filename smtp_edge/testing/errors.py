"""The exception of a cluster on loopback, and the warnings about tests that prove less than they seem to."""


class ClusterError(Exception):
    """A cluster on loopback could not start, or was asked for something that it does not have."""


class LeftOutWarning(UserWarning):
    """Names the parts of a configuration that a test runs without."""


class FailoverWarning(UserWarning):
    """Says that a test may pass although the real cluster would not fail over, and what to do about it."""


class RoutingLeftOutWarning(FailoverWarning, LeftOutWarning):
    """Says that a test runs without a part of the configuration that routes mail."""
