"""The command `smtpmesh`. It starts quickly: each command is imported when it is called.

exit codes    0 done · 1 not done · 2 usage · 3 cannot reach the node · 75 try again · 78 bad configuration
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module

import click

from smtp_edge import __version__

COMMANDS = {
    "Set up a node": {
        "init": "setup.provision.init",
        "invite": "setup.enrollment.invite",
        "join": "setup.enrollment.join",
        "check-config": "setup.configuration.check_config",
        "workers": "setup.provision.workers",
        "hash-password": "setup.configuration.hash_password",
        "authority": "setup.enrollment.authority",
        "renew": "setup.provision.renew",
        "revoke": "setup.provision.revoke",
    },
    "Run it": {
        "run": "operate.run.run",
        "reload": "operate.reload.reload",
        "node": "setup.enrollment.node_group",  # that module adds `leave` to it
        "host": "operate.drain.host_group",
        "pin": "operate.pins.pin",
        "unpin": "operate.pins.unpin",
    },
    "Watch it": {
        "web": "watch.web.web",
        "status": "watch.status.status",
        "health": "watch.health.health",
        "nodes": "watch.cluster.nodes",
        "monitor": "watch.cluster.monitor",
        "routes": "watch.routing.routes",
        "links": "watch.routing.links",
        "explain": "watch.routing.explain",
        "what-if": "watch.routing.what_if",
        "gossip": "watch.cluster.gossip",
    },
    "Work on mail": {
        "queue": "mail.queue.queue_group",
        "find": "mail.find.find",
        "why": "mail.queue.why",
        "send": "mail.send.send",
        "sendmail": "mail.sendmail.sendmail",
    },
    "Learn and try": {
        "docs": "setup.docs.docs",
        "demo": "operate.run.demo",
        "simulate": "develop.simulate.simulate",
        "sinks": "develop.sinks.sinks_group",
        "version": "setup.version.version",
    },
}
"""Every command and where it is, by task and in the order of `smtpmesh --help`."""


class CommandsOnDemand(Mapping[str, click.Command]):
    """The commands by name. One that is looked up is imported."""

    def __init__(self) -> None:
        self._places = {name: place for commands in COMMANDS.values() for name, place in commands.items()}

    def __getitem__(self, name: str) -> click.Command:
        module, function = self._places[name].rsplit(".", 1)
        command: click.Command = getattr(import_module(f"smtp_edge.cli.{module}"), function)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)


class CommandsByTask(click.Group):
    """Lists its commands under the headings of `COMMANDS`."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """One list for each task, all with the same column widths."""
        width = max(len(name) for name in self.commands)
        limit = formatter.width - width - 6
        for heading, commands in COMMANDS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(f"{name:<{width}}", self.commands[name].get_short_help_str(limit)) for name in commands]
                )


@click.group(
    cls=CommandsByTask,
    commands=CommandsOnDemand(),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, prog_name="smtpmesh")
def cli() -> None:
    """A cluster of SMTP relays that measure their next hops, share what they measure, and route around failures.

    Every command reads ./node.toml, else /etc/smtpmesh/node.toml, unless --config names another file.
    """


def main() -> None:
    """Entry point of the console script."""
    if sys.argv[1:2] != ["run"]:  # a node reads what gRPC logs about refused handshakes (gossip.grpc_log)
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    cli(prog_name="smtpmesh")
