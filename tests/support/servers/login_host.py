"""A handler for aiosmtpd that stands in for a provider with a login of its own."""

from aiosmtpd.smtp import AuthResult


class LoginHost:
    """Keeps the envelopes that it accepts. Give `authenticate` to the server as its `authenticator`."""

    def __init__(self, user: str, password: str) -> None:
        self.login = (user.encode(), password.encode())
        self.envelopes = []

    def authenticate(self, _server, _session, _envelope, _mechanism, given):
        return AuthResult(success=(given.login, given.password) == self.login, handled=False)

    async def handle_DATA(self, _server, _session, envelope):
        self.envelopes.append(envelope)
        return "250 2.0.0 Ok: queued"
