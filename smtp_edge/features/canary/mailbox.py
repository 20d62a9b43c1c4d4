"""Reads canaries from an IMAP mailbox and its junk folder, and deletes the old ones.

Other mail in the mailbox is neither changed nor marked as read. A canary stays for a while after it was read, because
another node that is cut off from this one may be waiting for it.

Folders are read with EXAMINE, and selected for writing only to delete. Only UID EXPUNGE (RFC 4315) is used, because
EXPUNGE and CLOSE would also remove the messages that other clients have marked as deleted.
"""

import contextlib
import socket
import ssl
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import structlog
from imapclient import IMAPClient
from imapclient.exceptions import IMAPClientAbortError, IMAPClientError, IMAPClientReadOnlyError, LoginError

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.outside_server import start_thread
from smtp_edge.config.sections.canary import CanarySettings, parse_imap_url
from smtp_edge.config.values.endpoints import is_loopback
from smtp_edge.features.canary.message import READ_BYTES_MAX, SUBJECT, Sighting, Token, find_sighting

log = structlog.get_logger()

SILENCE_S = 20.0
"""How long the server may be silent. Servers delay their answer to a wrong password by several seconds."""
FETCHED_MAX = 200
"""Most messages that are fetched from a folder in one visit, the newest first."""
INBOX = "INBOX"
JUNK_FLAG = b"\\Junk"
JUNK_NAMES = ("junk", "spam", "junk email", "junk e-mail")
"""The names by which a junk folder is known at a server that does not mark it (RFC 6154)."""


class MailboxError(Exception):
    """The mailbox cannot be read. `is_login` is True if the server has refused the password or token."""

    def __init__(self, reason: str, *, is_login: bool = False) -> None:
        super().__init__(reason)
        self.is_login = is_login


class Found(NamedTuple):
    """A canary in the mailbox."""

    token: Token
    is_junk: bool


@dataclass(slots=True)
class _Folder:
    """What is known about a folder. Its UIDs name the same messages only while `validity` stays (RFC 9051 2.3.1.1)."""

    validity: int | None = None
    sightings: dict[int, Sighting | None] = field(default_factory=dict)
    """The messages that were fetched, by their UIDs."""


class Mailbox:
    """One IMAP session, which stays open between visits because providers count logins. Make one visit at a time.

    `senders` are the addresses from which the cluster sends canaries.
    """

    def __init__(
        self, settings: CanarySettings, senders: Collection[str], create_context: Callable[[], ssl.SSLContext]
    ) -> None:
        self._settings = settings
        self._senders = senders
        self._create_context = create_context
        self._client: IMAPClient | None = None
        self._folders: dict[str, _Folder] = {}
        self._logged: set[str] = set()
        """The folders about which a warning was logged."""

    async def visit(self, secret: str, is_spent: Callable[[Token], bool]) -> list[Found]:
        """Return the canaries, and delete those for which `is_spent` returns True. Raises MailboxError.

        `secret` is the password or the access token. `is_spent` is called in another thread.
        """
        return await start_thread("canary mailbox", partial(self._visit, secret, is_spent))

    def close(self) -> None:
        """Drop the connection without waiting for the server."""
        client = self._client
        self._client = None
        if client is not None:
            with contextlib.suppress(OSError):
                client.socket().shutdown(socket.SHUT_RDWR)  # a thread that is reading would block the next call
            with contextlib.suppress(OSError):
                client.shutdown()

    def _visit(self, secret: str, is_spent: Callable[[Token], bool]) -> list[Found]:
        """Do the work of `visit` in a thread. If the open session has ended, log in again and repeat the visit once."""
        was_open = self._client is not None
        try:
            client = self._client or self._log_in(secret)
            self._read_folders(client)
            for name in self._folders:
                self._delete_spent(client, name, is_spent)
            return [
                Found(sighting.token, is_junk=name != INBOX)
                for name, folder in self._folders.items()
                for sighting in folder.sightings.values()
                if sighting is not None and not sighting.is_answer
            ]
        except (IMAPClientError, OSError, ValueError) as error:
            # A server may end a session at any time, as when its token expires. That is no fault of the mailbox.
            has_ended = was_open and self._client is not None and not isinstance(error, TimeoutError)
            self.close()
            if has_ended:
                return self._visit(secret, is_spent)
            reason = describe_error(error).replace(secret, "...")
            if isinstance(error, LoginError):
                reply = reason.removeprefix("b'").removesuffix("'")  # the library quotes it as a bytes object
                raise MailboxError(f"the login was refused: {reply}", is_login=True) from None
            raise MailboxError(reason) from None

    def _log_in(self, secret: str) -> IMAPClient:
        settings = self._settings
        context = self._create_context()
        server, is_implicit = parse_imap_url(settings.imap)
        self._client = client = IMAPClient(
            server.host, server.port, ssl=is_implicit, ssl_context=context, timeout=SILENCE_S
        )
        if not is_implicit and not is_loopback(server.host):
            client.starttls(context)
        user = settings.user or settings.to
        if settings.oauth:
            client.oauth2_login(user, secret)
        elif (user + secret).isascii():
            client.login(user, secret)
        else:  # LOGIN takes only ASCII
            client.plain_login(user, secret)
        self._folders = {}
        return client

    def _read_folders(self, client: IMAPClient) -> None:
        """Read the inbox and the junk folders that exist now. A junk folder that the server refuses is skipped."""
        folders = {INBOX: self._read_folder(client, INBOX)}
        for name in _list_junk_folders(client):
            try:
                folders[name] = self._read_folder(client, name)
            except IMAPClientAbortError:
                raise
            except IMAPClientError as error:
                self._warn(name, f"it cannot be read: {describe_error(error)}")
        self._folders = folders

    def _read_folder(self, client: IMAPClient, name: str) -> _Folder:
        """Fetch the messages of a folder that are new and may be canaries, and return all that is known about it."""
        validity = client.select_folder(name, readonly=True).get(b"UIDVALIDITY")
        before = self._folders.get(name, _Folder())
        known = before.sightings if validity is not None and validity == before.validity else {}
        uids = client.search(["UNDELETED", "SUBJECT", SUBJECT])
        sightings = {uid: known[uid] for uid in uids if uid in known}
        new = sorted(set(uids).difference(sightings))[-FETCHED_MAX:]
        for uid, items in client.fetch(new, [f"BODY.PEEK[]<0.{READ_BYTES_MAX}>"]).items():
            if content := items.get(b"BODY[]<0>"):
                sightings[uid] = find_sighting(content, self._senders)
        return _Folder(validity, sightings)

    def _delete_spent(self, client: IMAPClient, name: str, is_spent: Callable[[Token], bool]) -> None:
        """Delete the spent canaries of a folder that has just been read. They stay if the server refuses."""
        folder = self._folders[name]
        originals = {uid: item.token for uid, item in folder.sightings.items() if item is not None and item.is_original}
        spent = [uid for uid, token in originals.items() if is_spent(token)]
        if not spent or folder.validity is None:
            return
        try:
            if client.select_folder(name).get(b"UIDVALIDITY") != folder.validity:
                return
            client.delete_messages(spent, silent=True)
            if client.has_capability("UIDPLUS"):
                client.uid_expunge(spent)
            else:
                self._warn(name, "old canaries are only marked as deleted, because the server lacks UIDPLUS")
        except IMAPClientReadOnlyError:  # it is a kind of IMAPClientAbortError, although the session goes on
            self._warn(name, "old canaries stay, because it is read-only")
        except IMAPClientAbortError:
            raise
        except IMAPClientError as error:
            self._warn(name, f"old canaries stay: {describe_error(error)}")

    def _warn(self, name: str, reason: str) -> None:
        if name not in self._logged:
            self._logged.add(name)
            # Event canary.folder: A folder of the canaries' mailbox cannot be read, or its old canaries cannot be
            #   removed. The other folders are still used.
            log.warning("canary.folder", folder=name, reason=reason)


def _list_junk_folders(client: IMAPClient) -> list[str]:
    names = []
    for flags, delimiter, name in client.list_folders():
        leaf = name.rpartition(delimiter.decode())[2] if delimiter else name
        if b"\\Noselect" not in flags and (JUNK_FLAG in flags or leaf.lower() in JUNK_NAMES):
            names.append(name)
    return names
