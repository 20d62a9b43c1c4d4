"""What programs and operators build on, as lines of text.

The file `surface.txt` records what must stay: the names that the pages for users show. For a release,
`python3 -m tests.repository.surface` prints its new content.
"""

import enum
import importlib
import inspect
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import click
from google.protobuf.descriptor import Descriptor

from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.admin.metrics import server as metrics
from smtp_edge.admin.metrics.families import build_families
from smtp_edge.auth.backends import BUILT_IN as AUTHENTICATORS
from smtp_edge.cli import cli
from smtp_edge.config.sections.feedback import FEEDBACK_PATH
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Section, list_keys
from smtp_edge.features.http.session import METHODS
from smtp_edge.sinks.engine.loading import BUILT_IN as SINKS
from smtp_edge.tools.sandbox import http_calls
from smtp_edge.tools.web.access import TokenGate
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.server import build_application
from smtpmesh.admin.v1 import admin_pb2
from tests.repository.pages import DOCS, ROOT
from tests.unit.smtp_edge.admin.metric_samples import SAMPLE

FOR_DEVELOPERS = ("architecture", "contributing", "queue-internals")
RECORD = Path(__file__).with_name("surface.txt")
PYTHON_MODULES = (
    "smtp_edge.auth.api",
    "smtp_edge.envelope",
    "smtp_edge.reply",
    "smtp_edge.simulation",
    "smtp_edge.sinks.api",
    "smtp_edge.sinks.testing",
    "smtp_edge.testing",
)


def collect_surface() -> set[str]:
    """Every offered name, one a line, each beginning with its kind."""
    return {
        *list_commands(cli),
        *list_configuration(Settings),
        *list_definitions(admin_pb2),
        *list_http_routes(),
        *list_metrics(),
        *list_plugins(),
        *(line for name in PYTHON_MODULES for line in list_python(name)),
    }


def select_shown(lines: set[str]) -> set[str]:
    """Leave out the Python names and console routes that no page for users has. The reference shows all others."""
    pages = [ROOT / "README.md", *(page for page in DOCS if page.stem not in FOR_DEVELOPERS)]
    text = "\n".join(page.read_text("utf-8") for page in pages)
    words = set(re.findall(r"\w+", text))
    console = (ROOT / "docs" / "console.md").read_text("utf-8")

    def is_shown(line: str) -> bool:
        if line.startswith("python "):
            name = next(line.partition(f"{module}.")[2] for module in PYTHON_MODULES if f" {module}." in line)
            return words.issuperset(re.findall(r"\w+", name))
        if line.startswith("http console "):
            return "POST" in line and line.rpartition("/")[2] in re.findall(r"[`/](\w+)[`\"' ]", console)
        return True

    return set(filter(is_shown, lines))


def list_commands(command: click.Command, path: str = "smtpmesh") -> Iterator[str]:
    """Commands, their arguments and options."""
    yield f"command {path}"
    yield from (f"command {path} {name}" for item in command.params for name in (*item.opts, *item.secondary_opts))
    if isinstance(command, click.Group):
        for name, member in command.commands.items():
            yield from list_commands(member, f"{path} {name}")


def list_configuration(model: type[Section], path: str = "") -> Iterator[str]:
    """Sections and keys of node.toml."""
    for name, field in list_keys(model).items():
        key = f"{path}{name}"
        yield f"key {key}"
        for kind in find_models(field.type):
            yield from list_configuration(kind, f"{key}.")


def find_models(annotation: Any) -> set[type[Section]]:
    """The sections inside an annotation such as `tuple[Section, ...]`."""
    if isinstance(annotation, type) and issubclass(annotation, Section):
        return {annotation}
    return {model for part in get_args(annotation) for model in find_models(part)}


def list_definitions(module: Any) -> Iterator[str]:
    """Calls, and the fields of messages with their numbers and types."""
    for service in module.DESCRIPTOR.services_by_name.values():
        for call in service.methods:
            yield f"call {call.full_name}({call.input_type.full_name}) {call.output_type.full_name}"
    for message in module.DESCRIPTOR.message_types_by_name.values():
        yield from list_fields(message)


def list_fields(message: Descriptor) -> Iterator[str]:
    for field in message.fields:
        yield f"field {field.full_name} = {field.number} type {field.type}{' repeated' * field.is_repeated}"
    for nested in message.nested_types:
        yield from list_fields(nested)


def list_http_routes() -> Iterator[str]:
    """The routes of HTTP listeners, of the port for metrics, and of the console."""
    yield from (f"http listener {method} {path}" for path, methods in METHODS.items() for method in methods)
    yield from (f"http sandbox POST {command}" for command in http_calls.METHODS)
    yield f"http listener POST {FEEDBACK_PATH}NAME"
    yield from (f"http metrics GET {path}" for path in (metrics.PATH, metrics.LIVE, metrics.READY))
    console = build_application(LivePage(Nodes(Cluster([]))), TokenGate("", read_only=False))
    for route in console.router.routes():
        form = route.get_info()
        stem = form["formatter"].removeprefix("/{token}").partition("{")[0]
        names = re.search(r">([\w|]+)\)$", form["pattern"].pattern)
        if route.method != "HEAD":
            yield from (f"http console {route.method} {stem}{name}" for name in (names[1] if names else "").split("|"))


def list_metrics() -> Iterator[str]:
    """Samples as a scraper gets them, with the names of their labels."""
    for family in build_families(SAMPLE):
        yield from (f"metric {sample.name} {' '.join(sorted(sample.labels))}".strip() for sample in family.samples)


def list_plugins() -> Iterator[str]:
    """Scripts and entry points of the package; built-in sinks with their settings, and authenticators."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    yield from (f"script {name}" for name in project["scripts"])
    yield from (f"entry point {group} {name}" for group, names in project["entry-points"].items() for name in names)
    yield from (f"authenticator {name}" for name in AUTHENTICATORS)
    for name, place in SINKS.items():
        yield f"sink {name}"
        module, _, kind = place.partition(":")
        settings = inspect.signature(getattr(importlib.import_module(module), kind)).parameters
        yield from (f"sink {name} with {setting}" for setting in settings)


def list_python(module_name: str) -> Iterator[str]:
    """Classes and functions of a documented module, their members and parameters."""
    module = importlib.import_module(module_name)
    exported = getattr(module, "__all__", ())
    for name in {*vars(module), *exported}:  # some names are imported only when they are used
        value = getattr(module, name)
        if name.startswith("_") or not (inspect.isclass(value) or inspect.isfunction(value)):
            continue
        if value.__module__ != module_name and name not in exported:
            continue
        yield f"python {module_name}.{name}"
        yield from list_parameters(f"{module_name}.{name}", value)
        if inspect.isclass(value):
            yield from list_members(f"{module_name}.{name}", value)


def list_members(path: str, kind: type) -> Iterator[str]:
    ours = [base for base in kind.__mro__ if base.__module__.startswith(("smtp_edge", "gossip"))]
    for member in sorted({name for base in ours for name in dir(base) if name in vars(base)}):
        if member.startswith("_"):
            continue
        yield f"python {path}.{member}"
        if inspect.isfunction(value := getattr(kind, member)):
            yield from list_parameters(f"{path}.{member}", value)


def list_parameters(path: str, value: Any) -> Iterator[str]:
    if isinstance(value, enum.EnumType):  # these parameters are Python's, and differ between its versions
        return
    try:
        names = inspect.signature(value).parameters
    except TypeError, ValueError:
        return
    yield from (f"python {path}({name})" for name in names if name not in {"self", "args", "kwargs"})


if __name__ == "__main__":
    print(*sorted(select_shown(collect_surface())), sep="\n")
