"""Parses the addresses and ESMTP parameters of the MAIL and RCPT commands.

The grammar is that of RFC 5321 sections 4.1.2 and 4.1.3, with the parameters of RFC 1870, 3030, 3461, 4954, 6152, 6531
and 8689.

Addresses are kept as they were written: the local part belongs to its host (RFC 5321 section 2.4). A source route is
accepted and ignored (section 4.1.1.3). Everything else that the grammar does not allow is refused here, so that no
later part ever sees a control character or an unbalanced quote in an address.
"""

import re
from collections.abc import Callable

from router.value import value
from smtp_edge.base.smtp.address import (
    ADDRESS_BYTES_MAX,
    ENVID_MAX,
    LABEL,
    ORCPT_MAX,
    XTEXT,
    SyntaxFault,
    beyond_ascii,
    parse_mailbox,
)
from smtp_edge.base.smtp.loose_path import UNUSABLE
from smtp_edge.envelope import NOTIFY_DEFAULT, BodyType, Notify

PARAMETERS_MAX = 20
BODY_TYPES = {body_type.value: body_type for body_type in BodyType}
NOTIFY_WORDS = {"SUCCESS": Notify.SUCCESS, "FAILURE": Notify.FAILURE, "DELAY": Notify.DELAY}

_ROUTE = re.compile(rf"@{LABEL}(?:\.{LABEL})*(?:,@{LABEL}(?:\.{LABEL})*)*:")
PLAIN_PATH = re.compile(
    r"([A-Za-z]{2,4}):<(([a-z0-9_+=-]+(?:\.[a-z0-9_+=-]+)*)@[a-z0-9][a-z0-9-]{0,62}(?<!-)(?:\.[a-z0-9][a-z0-9-]{0,62}(?<!-)){1,3})>",
    re.IGNORECASE | re.ASCII,
)
"""Matches the usual simple form of `FROM:<address>` and `TO:<address>`, which needs no full parser."""
_PLAIN_PARAMETER = re.compile(r" ([A-Z]+)=([!-<>-~]+)(?= |\Z)")
"""Matches the usual simple form of an ESMTP parameter: `KEYWORD=value` with an upper-case keyword."""
_KEYWORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]*")
_ESMTP_VALUE = beyond_ascii("".join(chr(code) for code in range(33, 127) if chr(code) != "="))
_VALUE = re.compile(f"{_ESMTP_VALUE}+")
_XTEXT = re.compile(XTEXT)
_ORCPT = re.compile(rf"(?:(?!(?i:utf-8;))[A-Za-z0-9-]{{1,40}};{XTEXT}|(?i:utf-8;){_ESMTP_VALUE}+)")
"""ORCPT is xtext, except for the `utf-8` address type, which has its own encoding (RFC 6533 section 3)."""
_JOINERS = str.maketrans("", "", "\u200c\u200d")
"""Removes zero-width joiners, which Python considers unprintable but which are part of words in some scripts."""


class UnknownParameter(SyntaxFault):
    """Raised for a parameter of MAIL or RCPT that this server does not support (RFC 5321 section 4.1.1.11)."""

    def __init__(self) -> None:
        super().__init__("parameter not recognised", code=555)


def decode_loosely(line: bytes) -> str:
    """Decode the argument of a command from a device that may use any encoding. Unusable bytes become `UNUSABLE`."""
    text = line.decode("utf-8", "replace")
    return "".join(each if each.isprintable() or ord(each) in _JOINERS else UNUSABLE for each in text)


def decode_line(line: bytes) -> str:
    """Decode the argument of a command. Raises SyntaxFault for control characters and for invalid UTF-8."""
    try:
        text = line.decode("utf-8")
    except UnicodeDecodeError:
        raise SyntaxFault("not UTF-8", "5.5.2", code=500) from None
    if not (text.isprintable() or text.translate(_JOINERS).isprintable()):
        raise SyntaxFault("control characters are not allowed", "5.5.2", code=500)
    return text


@value
class PathArgument:
    """The parsed argument of MAIL or RCPT. `address` is empty for `<>`, and parameter names are in upper case."""

    address: str
    parameters: dict[str, str | None]


def split_path(text: str) -> tuple[str, str]:
    """Split an argument into the text between its angle brackets and the rest. Quoted brackets do not count."""
    if not text.startswith("<"):
        path, _, rest = text.partition(" ")
        return path, rest
    quoted = False
    escaped = False
    for index, character in enumerate(text):
        if escaped:
            escaped = False
        elif quoted and character == "\\":
            escaped = True
        elif character == '"':
            quoted = not quoted
        elif character == ">" and not quoted:
            rest = text[index + 1 :]
            if rest and not rest.startswith(" "):
                raise SyntaxFault("syntax error after the address")
            return text[1:index], rest
    raise SyntaxFault("unbalanced angle brackets or quotes", "5.1.3")


def parse_path_argument(
    argument: str,
    keyword: str,
    *,
    null_allowed: bool,
    lenient: bool = False,
    read: Callable[[str], tuple[str, str]] = split_path,
) -> PathArgument:
    """Parse `FROM:<path> params` or `TO:<path> params`. Raises SyntaxFault.

    `null_allowed` permits the empty path `<>`, and `lenient` dots anywhere in the local part. `read` splits an argument
    that does not have the usual simple form into the address and the parameters, before the address is checked.
    """
    plain = PLAIN_PATH.match(argument)
    if plain is not None and plain[1].upper() == keyword and len(plain[2]) <= ADDRESS_BYTES_MAX:
        if len(argument) == plain.end():
            return PathArgument(plain[2], {})
        if argument[plain.end()] == " ":
            return PathArgument(plain[2], _parse_parameters(argument[plain.end() :]))
    head, colon, rest = argument.partition(":")
    if not colon or head.strip().upper() != keyword:
        raise SyntaxFault(f"syntax: {keyword}:<address>")
    rest = rest.strip(" ")
    path, parameters = read(rest)
    address = _parse_path(path, null_allowed=null_allowed and rest.startswith("<"), lenient=lenient)
    return PathArgument(address, _parse_parameters(parameters))


def _parse_path(path: str, *, null_allowed: bool, lenient: bool) -> str:
    """Return the mailbox in a path, without any source route. Raises SyntaxFault."""
    if not path:
        if null_allowed:
            return ""
        raise SyntaxFault("an address is required", "5.1.3")
    route = _ROUTE.match(path)
    return parse_mailbox(path[route.end() :] if route else path, lenient=lenient)


def _parse_parameters(text: str) -> dict[str, str | None]:
    """Return the ESMTP parameters by their upper-case keywords, with None for no value. Raises SyntaxFault."""
    words = text.split()
    if len(words) > PARAMETERS_MAX:
        raise SyntaxFault("too many parameters")
    parameters: dict[str, str | None] = dict(_PLAIN_PARAMETER.findall(text))
    if len(parameters) == len(words):
        return parameters
    parameters.clear()
    for word in words:
        keyword, equals, value = word.partition("=")
        if not _KEYWORD.fullmatch(keyword) or (equals and not _VALUE.fullmatch(value)):
            raise SyntaxFault("bad parameter syntax")
        if keyword.upper() in parameters:
            raise SyntaxFault("a parameter is given twice")
        parameters[keyword.upper()] = value if equals else None
    return parameters


@value
class MailParameters:
    """The parsed ESMTP parameters of a MAIL command, such as SIZE and BODY."""

    size_bytes: int = 0
    body_type: BodyType = BodyType.SEVEN_BIT
    smtputf8: bool = False
    envid: str = ""
    ret: str = ""
    requiretls: bool = False


PLAIN_MAIL = MailParameters()
BESIDES_SIZE = frozenset({"BODY", "RET", "ENVID", "AUTH", "SMTPUTF8", "REQUIRETLS"})
"""The parameters of MAIL, other than SIZE, that `take_mail_parameters` knows."""


def take_mail_parameters(parameters: dict[str, str | None], *, tls: bool) -> MailParameters:
    """Remove the known parameters of MAIL from `parameters` and parse them. Raises SyntaxFault for bad values.

    REQUIRETLS is known only if `tls` says that the session is encrypted (RFC 8689 section 2).
    """
    if not parameters:
        return PLAIN_MAIL
    size = _take_value(parameters, "SIZE", "0")
    if not (size.isascii() and size.isdigit()) or len(size) > 20:
        raise SyntaxFault("bad parameter value")
    if BESIDES_SIZE.isdisjoint(parameters):
        return MailParameters(int(size))
    body = _take_value(parameters, "BODY", "7BIT").upper()
    ret = _take_value(parameters, "RET", "").upper()
    envid = _take_value(parameters, "ENVID", "")
    if body not in BODY_TYPES:
        raise SyntaxFault("bad parameter value")
    if ret not in ("", "FULL", "HDRS"):
        raise SyntaxFault("bad parameter value")
    if len(envid) > ENVID_MAX or (envid and not _XTEXT.fullmatch(envid)):
        raise SyntaxFault("bad parameter value")
    auth = _take_value(parameters, "AUTH", "<>")  # RFC 4954 section 5. It is not used: nobody can verify who set it.
    if auth != "<>" and not _XTEXT.fullmatch(auth):
        raise SyntaxFault("bad parameter value")
    return MailParameters(
        int(size),
        BODY_TYPES[body],
        _take_flag(parameters, "SMTPUTF8"),
        envid,
        ret,
        tls and _take_flag(parameters, "REQUIRETLS"),
    )


def take_rcpt_parameters(parameters: dict[str, str | None]) -> tuple[Notify, str]:
    """Remove NOTIFY and ORCPT from `parameters` and parse them (RFC 3461 section 4, RFC 6533). Raises SyntaxFault."""
    if not parameters:
        return NOTIFY_DEFAULT, ""
    notify = _take_value(parameters, "NOTIFY", "")
    orcpt = _take_value(parameters, "ORCPT", "")
    if orcpt and (len(orcpt) > ORCPT_MAX or not _ORCPT.fullmatch(orcpt)):
        raise SyntaxFault("bad ORCPT")
    return _parse_notify(notify), orcpt


def _take_value(parameters: dict[str, str | None], keyword: str, default: str) -> str:
    """Remove a parameter and return its value. Raises SyntaxFault if it is present without one."""
    if keyword not in parameters:
        return default
    value = parameters.pop(keyword)
    if value is None:
        raise SyntaxFault("a parameter needs a value")
    return value


def _take_flag(parameters: dict[str, str | None], keyword: str) -> bool:
    """Remove a parameter and return True if it was present. Raises SyntaxFault if it has a value."""
    if keyword not in parameters:
        return False
    if parameters.pop(keyword) is not None:
        raise SyntaxFault("a parameter takes no value")
    return True


def _parse_notify(value: str) -> Notify:
    """Parse the value of NOTIFY, which is empty if the parameter is missing. Raises SyntaxFault."""
    if not value:
        return NOTIFY_DEFAULT
    words = value.upper().split(",")
    if words == ["NEVER"]:
        return Notify.NEVER
    if not set(words) <= NOTIFY_WORDS.keys():
        raise SyntaxFault("bad NOTIFY")
    chosen = Notify.NEVER
    for word in words:
        chosen |= NOTIFY_WORDS[word]
    return chosen | Notify.STATED if chosen is NOTIFY_DEFAULT else chosen
