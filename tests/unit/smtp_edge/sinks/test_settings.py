"""A sink's `with` is checked against the annotations of its constructor, and no mistake ends in a traceback."""

import inspect
import random
import re
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from click.testing import CliRunner

from smtp_edge.auth.api import AuthError
from smtp_edge.auth.backends import load_authenticator
from smtp_edge.cli import cli
from smtp_edge.config.sections.listeners import AuthSettings
from smtp_edge.config.settings import SinkSettings
from smtp_edge.sinks.api import Message, Sink
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.sinks.engine.loading import BUILT_IN, find_class, load_sinks
from tests.long_form import FULL
from tests.support.parts.settings_errors import check_is_explained
from tests.unit.smtp_edge.features.builtin_sinks.page import SECTIONS

if TYPE_CHECKING:
    from decimal import Decimal

SEED = 67
SCALARS = (
    "", " ", "x", "5", "yes", "\0", "a\nb", "é", "/", "!", "{", "@", "a@b.test", "b.test", "127.0.0.1:1", "static:x",
    "inline:{a=b}", "!" * 2000, "unionmap:{" * 2000, "warn_if_reject " * 2000, "9" * 5000,
    0, 1, -1, 2**63, 0.5, float("inf"), float("nan"), True, False, tomllib.loads("at = 2026-01-01")["at"],
)  # fmt: skip
DEEP = 3000


def load(use: str, **settings: object) -> Any:
    return load_sinks([SinkSettings(use=use, with_=settings)])[0].sink


@pytest.mark.parametrize(
    ("use", "settings", "words"),
    [
        ("etrn", {"allow": {"::1": "a.test"}}, "with.allow.::1: must be a list"),
        ("exec", {"command": "/bin/true"}, "with.command: must be a list"),
        ("exec", {"command": ["/bin/true", 1]}, "with.command[1]: must be text in quotes, not 1"),
        ("header_checks", {"tables": [["static:x"]]}, "with.tables[0]: must be text in quotes"),
        ("maildir", {"root": "/a", "mode": 600}, "with.mode: must be one of '0600', '0640' or '0660', not 600"),
        ("maildir", {"root": "/a", "over_quota": "maybe"}, "with.over_quota: must be one of"),
        ("mtahooks", {"url": "http://[::1]/", "stages": ["dinner"]}, "with.stages[0]: must be one of 'connect', "),
        ("ratelimit", {"by": "colour", "per_s": "1h"}, "not 'colour'; with.per_s: must be a number, not '1h'"),
        ("ratelimit", {"messages": 1.5}, "with.messages: must be a whole number, not 1.5"),
        ("ratelimit", {"messages": 1, "per_s": float("nan")}, "with.per_s: must be a"),
        ("mtahooks", {"url": "http://a.test/", "allow_http": "never"}, "with.allow_http: must be true or false"),
        ("rewrite", {"masquerade": ["a.test"], "domains": "a.test"}, "with.domains: must be a list"),
        ("archive", {"recipient": "a@b.test", "now": 1}, "with.now: cannot be set"),
        ("restrictions", {"client": "reject"}, "with.client: must be a list"),
        ("restrictions", {"classes": ["a"]}, "with.classes: must be a table"),
        ("sql", {"url": "x", "mailboxes": "some"}, "with.mailboxes: must be one of 'listed' or 'any'"),
        ("webhook", {"url": "x", "secret_file": "a", "refused": "drop"}, "with.refused: must be one of"),
        ("xclient", {"netwroks": []}, "with.netwroks: unknown key; did you mean networks?; with.networks: is required"),
    ],
)
def test_a_mistake_is_named_with_its_key(use: str, settings: dict[str, object], words: str) -> None:
    with pytest.raises(SinkError, match=re.escape(words)):
        load(use, **settings)


def test_values_are_taken_as_variables_and_templates_write_them() -> None:
    sink = load("header_checks", tables="static:DUNNO", mime_tables=False, own_mail="")
    assert (sink._tables.list_values(), bool(sink._mime_tables), sink.takes_own_mail) == (set(), False, False)
    assert bool(sink._tables)
    sink = load("ratelimit", messages="5", recipients=1e3, per_s=float("inf"))
    assert (sink._messages, sink._recipients, sink._per_s) == (5, 1000, float("inf"))


class Own(Sink):
    def __init__(  # type: ignore[no-untyped-def]
        self,
        port: int,
        names: Sequence[str] = (),
        path: Path | None = None,
        either: int | str = "",
        unknown: Decimal | None = None,
        noted: Annotated[str, print] = "",
        bare=1,
        **others: int,
    ) -> None:
        self.got = [port + 0, names, path, either, unknown, noted, bare, others]

    async def data(self, message: Message) -> None:
        return None


def test_a_users_sink_gets_its_values_as_written_except_for_numbers_in_quotes() -> None:
    sink = load(f"{__name__}:Own", port="25", names=["a"], path="p", either="5", unknown=[1], noted="n", bare="2", x="")
    assert sink.got == [25, ["a"], "p", "5", [1], "n", 2, {"x": ""}]
    assert not sink.setting_warnings


def test_a_value_that_contradicts_an_annotation_of_a_users_sink_is_an_error() -> None:
    with pytest.raises(SinkError, match=r"with\.port: must be a whole number, not 2\.5; with\.names: must be a list"):
        load(f"{__name__}:Own", port=2.5, names="a")


def test_a_module_that_fails_at_import_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "half_written.py").write_text("class (")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SinkError, match=r"half_written\.py, line 1"):
        load("half_written:Sink")
    with pytest.raises(AuthError, match=r"half_written\.py, line 1"):
        load_authenticator(AuthSettings(name="a", use="half_written:Check"))


def test_a_wrong_type_in_the_settings_of_an_authenticator_raises_auth_error() -> None:
    with pytest.raises(AuthError):
        load_authenticator(AuthSettings(name="a", use="file", with_={"path": "users"}))


def draw(rng: random.Random, old: object, depth: int = 3) -> object:
    """Return any value, or mostly a copy of a list or table in which one item is changed."""
    if isinstance(old, dict) and old and rng.random() < 0.8:
        key = rng.choice(list(old))
        return old | {key: draw(rng, old[key])}
    if isinstance(old, list) and old and rng.random() < 0.7:
        return [draw(rng, old[0]), *old[1:]]
    if not depth or rng.random() < 0.6:
        return rng.choice(SCALARS)
    items = [draw(rng, None, depth - 1) for _ in range(rng.randrange(3))]
    return items if rng.random() < 0.5 else {str(rng.choice(SCALARS)): item for item in items}


def read_example(use: str) -> dict[str, Any]:
    """Return the settings in the manual's first example of a built-in sink."""
    return dict(tomllib.loads(re.findall(r"```toml\n(.*?)```", SECTIONS[use], re.DOTALL)[0])["sink"][0]["with"])


@pytest.mark.slow
@pytest.mark.parametrize("use", BUILT_IN)
def test_any_value_of_any_setting_loads_or_is_explained(
    use: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("empty").touch()
    Path("secret").write_text("0123456789abcdef" * 2)
    rng, example = random.Random(f"{SEED} {use}"), read_example(use)
    # With files that exist, the constructor gets as far as the changed setting.
    example |= {key: "empty" if key == "path" else "secret" for key in example if key.endswith(("path", "_file"))}
    example |= {key: ["static:x"] for key, value in example.items() if "tables" in key and isinstance(value, list)}
    for key in inspect.signature(find_class(use)).parameters:
        for _ in range(500 if FULL else 25):
            settings = example | {key: draw(rng, example.get(key))}
            print(f"seed {SEED}: {key} = {settings[key]!r:.200}")
            check_is_explained(SinkSettings(use=use, with_=settings))


@pytest.mark.parametrize("command", ["check-config", "status"])
@pytest.mark.parametrize(
    "line",
    [
        f"with.allow = {'[' * DEEP}{']' * DEEP}",
        f"with.allow = {'[' * 300}{']' * 300}",
        f"with = {'{a = ' * DEEP}1{'}' * DEEP}",
        f"with{'.a' * 1200} = 1",
        f"priority = {'9' * 5000}",
        f"with.pause_s = 0x{'f' * 5000}",
    ],
    ids=lambda line: f"{line[:16]}-{len(line)}",
)
def test_a_huge_value_ends_in_a_message(command: str, line: str, tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    config.write_text(f'[node]\nname = "a"\n[[route]]\nvia = ["mx"]\n[[sink]]\nuse = "etrn"\n{line}\n')
    result = CliRunner().invoke(cli, [command, "--config", str(config)])
    assert isinstance(result.exception, SystemExit), result.exception
    assert command == "status" or re.search("nested more than 100 levels|digits", result.output)
