"""Builds the macros and ESMTP parameters that are sent to a milter.

Macros are named values that describe the SMTP session, such as `client_addr`. They have the same names as in Postfix.
"""

from smtp_edge.envelope import BodyType, Client, Envelope, NameLookup, Recipient


def known_macros(client: Client, envelope: Envelope, message_id: str, hostname: str, version: str) -> dict[str, str]:
    """Return the values of all milter macros except those of a recipient. Unknown values are empty."""
    tls_version, _, cipher = client.tls.partition(" ")
    return {
        "i": message_id,
        "j": hostname,
        "v": version,
        "_": f"{client.name or 'unknown'} [{client.address}]",
        "daemon_name": client.listener,
        "daemon_addr": client.local_address,
        "daemon_port": str(client.local_port),
        "tls_version": tls_version,
        "cipher": cipher,
        "client_addr": f"IPv6:{client.address}" if ":" in client.address else client.address,
        "client_name": client.name or "unknown",
        "client_port": str(client.port),
        "client_ptr": client.name or client.reverse_name or "unknown",
        "client_resolve": _describe_lookup(client),
        "auth_authen": client.user,
        "auth_type": "PLAIN" if client.user else "",  # filters only check that it is set
        "mail_addr": envelope.sender,
        "mail_host": envelope.sender.rpartition("@")[2],
        "mail_mailer": "smtp",
    }


def _describe_lookup(client: Client) -> str:
    """Return Sendmail's word for the result of looking up a client's name, or an empty string if that was skipped."""
    if client.name:
        return "OK"
    if client.name_lookup is NameLookup.ANSWERED:
        return "FORGED" if client.reverse_name else "FAIL"
    return "TEMP" if client.name_lookup is NameLookup.FAILED else ""


def recipient_macros(recipient: Recipient) -> dict[str, str]:
    """Return the milter macros that are sent with a recipient's RCPT command."""
    return {"rcpt_addr": recipient.address, "rcpt_host": recipient.domain, "rcpt_mailer": "smtp"}


def sender_parameters(envelope: Envelope, size_bytes: int) -> list[str]:
    """Return the ESMTP parameters that are sent to a milter with the MAIL command."""
    parameters = [f"SIZE={size_bytes}"]
    if envelope.body_type is not BodyType.SEVEN_BIT:
        parameters.append(f"BODY={envelope.body_type.value}")
    if envelope.smtputf8:
        parameters.append("SMTPUTF8")
    return parameters


def client_name(client: Client) -> str:
    """Return the client's host name for the CONNECT command, or its address in brackets if it has no name."""
    return client.name or f"[{client.address}]"


def split_field(raw: bytes, *, leading_space: bool) -> tuple[bytes, bytes]:
    """Split a raw header field into name and value for a milter, which expects LF between continuation lines."""
    name, _, value = raw.partition(b":")
    value = value.replace(b"\r\n", b"\n").removesuffix(b"\n")
    # Remove only the one space that is added back when a field is written. Signatures cover any further ones.
    return name.rstrip(b" \t"), value if leading_space else value.removeprefix(b" ")
