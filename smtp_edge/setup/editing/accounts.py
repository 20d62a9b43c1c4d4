"""Lets root use files with the rights of an ordinary user, so that the user's links lead nowhere else."""

import contextlib
import os
import pwd
from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Account:
    """A user with all of its groups."""

    user: int
    group: int
    groups: tuple[int, ...]

    @classmethod
    def find(cls, user: int, group: int) -> Account:
        """Look up a user. One without an entry on this machine has only `group`."""
        try:
            entry = pwd.getpwuid(user)
        except KeyError:
            return cls(user, group, (group,))
        return cls(user, entry.pw_gid, tuple(os.getgrouplist(entry.pw_name, entry.pw_gid)))

    @contextlib.contextmanager
    def acting(self) -> Iterator[None]:
        """Give the whole process only this user's rights until the block ends. Raises OSError unless it is root."""
        if os.geteuid() == self.user:
            yield
            return
        with contextlib.ExitStack() as back:
            back.callback(os.setgroups, os.getgroups())
            os.setgroups(self.groups)
            back.callback(os.setegid, os.getegid())
            os.setegid(self.group)
            back.callback(os.seteuid, os.geteuid())
            os.seteuid(self.user)
            yield
