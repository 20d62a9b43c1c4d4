"""The names of aiosmtpd that a node uses, imported without a warning that would fail a user's strict tests.

aiosmtpd 1.4.6 imports `typing.ByteString`, which Python 3.17 will remove.
"""

import warnings

with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "'typing.ByteString'", DeprecationWarning)
    from aiosmtpd import handlers, smtp
    from aiosmtpd.proxy_protocol import AF, PROTO, V2_CMD, get_proxy
    from aiosmtpd.smtp import MISSING, SMTP, AuthResult, Envelope, LoginPassword, Session

__all__ = [
    "AF",
    "MISSING",
    "PROTO",
    "SMTP",
    "V2_CMD",
    "AuthResult",
    "Envelope",
    "LoginPassword",
    "Session",
    "get_proxy",
    "handlers",
    "smtp",
]
