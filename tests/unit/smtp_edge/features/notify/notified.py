"""Gives simulated relays a `[notify]` section, whose URL leads to a receiver in memory."""

import asyncio
import dataclasses

from msgspec.structs import replace

from smtp_edge.config.sections.notify import NotifySettings
from smtp_edge.simulation import relay as simulated_relay


class Receiver:
    """Keeps the notices that it gets. The relays in `failing` get an error after 30 s."""

    def __init__(self, mesh, monkeypatch, folder):
        self.notices = []
        self.times = []
        self.senders = []
        self.failing = set()
        self.failed = []
        self.reply_s = 3
        self._mesh = mesh
        self._path = folder / "notify.urls"
        self._path.write_text("json://chat.test/secret\n")
        build_world = simulated_relay.build_world

        def connect(relay, *arguments):
            world = build_world(relay, *arguments)
            return dataclasses.replace(world, call_url=lambda _url, notice: self._take(relay.name, notice))

        monkeypatch.setattr(simulated_relay, "build_world", connect)

    @property
    def titles(self):
        return [notice.title.removeprefix("smtpmesh ") for notice in self.notices]

    def start(self, names="a", *, to="", workers=1, **keys_of_ses):
        """Start relays with a main provider and a spare."""
        mesh = self._mesh
        mesh.host("ses", **keys_of_ses)
        mesh.host("spare", cost=10)
        for name in names:
            mesh.relay(name, ["ses", "spare"], workers=workers)
        self.connect(to)

    def connect(self, to=""):
        """Start the relays that are declared, and give them the section."""
        mesh = self._mesh
        mesh.run(1)
        for relay in mesh.relays.values():
            relay.reload(replace(relay.settings, notify=NotifySettings(to=to, urls_file=self._path)))
        mesh.run(1)

    async def _take(self, sender, notice):
        if sender in self.failing:
            self.failed.append(sender)
            await asyncio.sleep(30)
            return "no answer"
        self.notices.append(notice)
        self.times.append(self._mesh.now)
        self.senders.append(sender)
        await asyncio.sleep(self.reply_s)
        return ""
