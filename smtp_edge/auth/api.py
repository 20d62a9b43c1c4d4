"""The API for checking passwords. To add a backend, write a class and name it in the configuration.

    class Ldap(Authenticator):
        '''Binds as the user.'''

        def __init__(self, url: str) -> None:
            self.url = url

        async def verify(self, user: str, password: str, client: Client) -> str | None:
            return user if await bind(self.url, user, password) else None

    [[auth]]
    name = "staff"
    use = "my_package.ldap:Ldap"        # or the name of an entry point of the group smtpmesh.auth
    with = { url = "ldaps://ldap.example.org" }

    [[listener]]
    auth = "staff"

One instance serves all listeners that name it. It runs on the event loop, so blocking calls belong in a thread. The
client gets 235 for a right password, 535 for a wrong one, and 454 if it cannot be checked now.

The login of an open session is verified again from time to time, and a refusal then ends the session.

Every reload creates new instances, so that files are read again. The previous one is stopped when the last session that
uses it has ended.
"""

from collections.abc import Awaitable, Callable

from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.envelope import Client

ENTRY_POINTS = "smtpmesh.auth"


class AuthUnavailable(Exception):
    """Raised when a password cannot be checked now, so that the client gets 454. The message is for the log."""


class AuthError(Exception):
    """Raised when a password backend cannot be set up. The message is a sentence for the operator."""


class Authenticator(FileOwner):
    """Base class of the backends that check SMTP passwords.

    The constructor gets the settings of the [[auth]] section as keyword arguments, and may raise AuthError.
    """

    probe: Callable[[], Awaitable[object]] | None = None
    """An optional async method that tests the backend's server harmlessly. While it hangs too, logins fail at once."""

    async def start(self) -> None:
        """Prepare for the first login. Called once, on the node's event loop. Raise AuthError if it can never work."""

    async def stop(self) -> None:
        """Release resources. Called once, after the last login."""

    async def verify(self, user: str, password: str, client: Client) -> str | None:
        """Return the name by which the user is known from now on, or None if the user or the password is wrong.

        Raise AuthUnavailable if the password cannot be checked now.
        """
        raise NotImplementedError

    def still_admits(self, user: str, password: str, client: Client) -> bool | None:
        """Return True if a login that `verify` has accepted is known to hold, or False to have it verified again now.

        This is called before each message of an open session, and must not block. With None, the backend cannot tell,
        and the login is verified again after ten minutes.
        """
        return None
