"""Checks the `url` setting of the sinks that call an HTTP service."""

from yarl import URL

from smtp_edge.config.values.endpoints import check_host, is_loopback


def parse_http_url(text: str, *, instead_of_password: str, allow_http: bool) -> URL:
    """Parse a URL that must be https, or http to a loopback address or with `allow_http`. Raises ValueError.

    Error messages never show the URL, because it may contain a secret. `instead_of_password` is the advice that is
    given if the URL has a user name or a password.
    """
    try:
        url = URL(text)
    except ValueError:
        raise ValueError("url is not a URL; it must have the form https://host/path") from None
    if url.scheme not in ("https", "http") or not url.host:
        raise ValueError("url must have the form https://host/path")
    if url.user or url.password:
        raise ValueError(f"url contains a user or a password: {instead_of_password}")
    check_host(url.host)
    if url.scheme == "http" and not (allow_http or is_loopback(url.host)):
        raise ValueError(
            f"url: http is for loopback only, and {url.host} is not; write https, "
            "or set allow_http = true if you trust the network"
        )
    return url


def find_remote_address(url: URL) -> tuple[str, int] | None:
    """Return the host and the port of a URL, or None if it is on loopback."""
    host = url.raw_host or ""
    return None if is_loopback(host) else (host, url.port or 0)
