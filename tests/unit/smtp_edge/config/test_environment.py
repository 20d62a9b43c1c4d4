"""`${NAME}` in the values of a configuration."""

from pathlib import Path
from typing import Any

import pytest

from smtp_edge.config.files.environment import expand_environment
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.settings import SinkSettings
from smtp_edge.sinks.engine.loading import load_sinks


def test_names_and_addresses_come_from_the_environment() -> None:
    raw: dict[str, Any] = {
        "node": {"name": "${POD}", "workers": 2},
        "gossip": {"advertise": "${IP}:7946", "join": ["${POD}-0.peers:7946", "mx2:7946"]},
        "sink": [{"use": "${POD}"}],
    }
    assert expand_environment(raw, {"POD": "mx", "IP": "192.0.2.1"}) == []
    assert raw == {
        "node": {"name": "mx", "workers": 2},
        "gossip": {"advertise": "192.0.2.1:7946", "join": ["mx-0.peers:7946", "mx2:7946"]},
        "sink": [{"use": "mx"}],
    }


@pytest.mark.parametrize(
    ("given", "expanded"),
    [
        ({"a": ["${LIST}", "x ${LIST}"]}, {"a": ["1", "inline:{2, 3}", "x 1, inline:{2, 3}"]}),
        ({"a": "${UNSET:-25} $${LIST} ${1} $LIST"}, {"a": "25 ${LIST} ${1} $LIST"}),
        ({"a": ["${UNSET:-}"]}, {"a": [""]}),
        ({"with": {"token": "${SECRET}", "command": ["${LIST}"]}}, {"with": {"token": "${s}", "command": ["${LIST}"]}}),
    ],
)
def test_every_value_is_expanded_once(tmp_path: Path, given: dict[str, Any], expanded: dict[str, Any]) -> None:
    (tmp_path / "secret").write_text("${s}\n")
    assert expand_environment(given, {"LIST": "1, inline:{2, 3}", "SECRET_FILE": f"{tmp_path}/secret"}) == []
    assert given == expanded


def test_a_sink_gets_numbers_and_truth_values_from_text() -> None:
    settings = {"tables": ["static:a@b.example"], "recursive": "false"}
    (configured,) = load_sinks([SinkSettings(use="rewrite", with_=settings)])
    assert configured.sink._recursive is False


def test_a_variable_that_is_not_set_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("POD_NAME", raising=False)
    (tmp_path / "node.toml").write_text('[node]\nname = "${POD_NAME}"\n')
    with pytest.raises(ConfigurationError, match=r"node.name: \$\{POD_NAME\} is not set in the environment"):
        load_configuration(tmp_path / "node.toml", files=False)


def test_an_unset_variable_within_a_longer_text_is_an_error() -> None:
    raw = {"sink": [{"with": {"url": "https://${HOST}/hook", "text": "Dear $${name}, from ${POD}"}}]}
    (problem,) = expand_environment(raw, {"POD": "mx"})
    assert problem.key == "sink[0].with.url"
    assert problem.text == "${HOST} is not set in the environment; to keep this text as it is, write $${HOST}"
    assert raw["sink"][0]["with"]["text"] == "Dear ${name}, from mx"
