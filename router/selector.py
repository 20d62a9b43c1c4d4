"""`Selector`, which is stored with a message that has chosen a route by its listener or its header."""

from router.value import value


@value
class Selector:
    """What has selected a route with `listeners` or `headers`, so that the route is found again under a new name."""

    route: str
    listeners: tuple[str, ...] = ()
    """The listeners of which one has taken the message. Empty if that is not known."""
    headers: str = ""
    """A digest of the route's conditions on the header, if it has any."""
    stranger: bool = False
