"""The exception of a cluster on loopback, and the warning about a configuration that a test cannot use whole."""


class ClusterError(Exception):
    """A cluster on loopback could not start, or was asked for something that it does not have."""


class LeftOutWarning(UserWarning):
    """Names the parts of a configuration that a test runs without."""
