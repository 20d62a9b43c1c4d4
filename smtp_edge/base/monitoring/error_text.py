"""Describes exceptions in words for operators, without secrets, class names, error numbers or source lines of Python.

Libraries quote URLs and connection strings in their errors. The log, `health` and the errors of commands therefore pass
their texts through `tidy_error_text`, which recognises secrets by their form. Code that has sent a secret passes the
other side's answer through `hide_secrets`, because servers repeat what they do not understand.
"""

import re
from urllib.parse import quote_plus

SECRET_CHARACTERS_MIN = 6
"""A shorter secret is not looked for in a text, because it would match ordinary words."""
_PYTHON_PARTS = re.compile(
    r"\[Errno -?\d+\] |\[(?:SSL|X509)(?:: \w+)?\] (?=\S)| \(_ssl\.c:\d+\)|_ssl\.c:\d+: "
    r"| ssl:(?:default|True|False|<[\w.]{1,100} object at 0x[0-9a-f]+>)(?: \[None\])?"  # aiohttp's connection errors
)
"""Matches what Python and aiohttp add to the texts of the operating system and of OpenSSL."""
_SECRET = re.compile(
    r"""(?: ( ://[^\s:/]{0,200}: ) \S{1,500} (?=@)                      # the password of a URL (RFC 3986 3.2.1)
          | ( (?:url=(?:URL\()?'?|to\ host\ ) https?://[^\s/?'@]{1,300}[/?] ) [^\s']+  # aiohttp: a path can be a token
          | ( ' [\w.@+-]{1,200} : ) (?!//) [^\s']{1,500} (?=@[^\s'@]*'\ is\ not)  # a login in a setting for a host
          | ( \b whsec_ ) [\w+/=]{8,}                                   # a signing secret in place of its file
          | ( [?&] [\w-]{0,30} (?:token|key|secret|password|sig|signature|auth|code) = ) [^\s&'"]+
          | ( password = ) (?: '[^']{0,500}' | "[^"]{0,500}" | [^\s'"]+ )  # a connection string or a variable
          | ( \b Authorization ['":,\ ]{1,5} (?:Bearer|Basic) \  ) [^\s'"]+
          | ( (?:encoded\ (?:token|value):|spaces\ found\ in) \ " ) [^"]+  # libpq quotes a faulty part of a URL
        )""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a secret after the text that introduces it, which is the only group of each alternative."""
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z][a-z]+")


class ExplainedError(Exception):
    """A failure whose text is written for the operator. A command that it ends prints the text and exits with 1."""


def describe_error(error: BaseException) -> str:
    """Return the text of an exception. For one without a text, spell out its class: `connection reset`."""
    if isinstance(error, KeyError) and error.args:  # its text is only the key
        return f"{error} is missing"
    if isinstance(error, SystemExit):  # a user's code has called sys.exit
        reason = f": {tidy_error_text(error.code)}" if isinstance(error.code, str) else ""
        return f"it ends the program{reason}"
    if text := tidy_error_text(str(error)):
        return text
    if isinstance(error, TimeoutError):
        return "no answer in time"
    words = [word if word.isupper() else word.lower() for word in _WORD.findall(type(error).__name__)]
    if len(words) > 2 and words[-1] == "error":
        words.pop()
    return " ".join(words) or "unknown error"


def tidy_error_text(text: str) -> str:
    """Remove passwords, tokens and parts such as `[Errno 2]` from a text that may quote an exception."""
    return _SECRET.sub(lambda match: f"{match[match.lastindex or 0]}***", _PYTHON_PARTS.sub("", text))


def hide_secrets(text: str, *secrets: str) -> str:
    """Remove these secrets from a text, also where they are encoded as in a form."""
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= SECRET_CHARACTERS_MIN:
            text = text.replace(secret, "***").replace(quote_plus(secret, errors="replace"), "***")
    return text


def escape_text(text: str) -> str:
    """Return the text with each unprintable character replaced by its Python escape sequence."""
    if text.isprintable():
        return text
    return "".join(sign if sign.isprintable() else ascii(sign)[1:-1] for sign in text)
