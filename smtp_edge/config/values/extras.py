"""Says how to get an optional library, for the messages of features whose extra is not installed."""

from importlib.util import find_spec


def advise_extra(extra: str) -> str:
    """Return how to install an extra of pyproject.toml. The Debian package has no pip, and is built with its extras."""
    if find_spec("pip") is None:
        return f"install smtpmesh again with the extra {extra}, as `smtpmesh docs install` describes"
    return f"pip install 'smtpmesh[{extra}]'"
