"""Expands environment variables in the values of a configuration, such as `name = "${POD_NAME}"`.

    ${NAME}             the variable, or else the content of the file that NAME_FILE names
    ${NAME:-default}    the default if both are unset or empty
    $${NAME}            the text ${NAME} itself

Values are expanded after the TOML is parsed, so a variable cannot add keys. The words of a `command` stay as they are,
because a shell may expand them. An unset variable without a default is an error.
"""

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from smtp_edge.config.text_files import TextFileError, read_text
from smtp_edge.config.values.problem import Problem

_VARIABLE = re.compile(r"\$(?P<escape>\$?)\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^}]*))?\}")


def expand_environment(raw: dict[str, Any], environment: Mapping[str, str]) -> list[Problem]:
    """Expand the variables in a parsed configuration in place. Return a problem for each value that cannot be."""
    problems: list[Problem] = []

    def expand_text(text: str, key: str) -> str:
        def look_up(match: re.Match[str]) -> str:
            escaped, name, default = match.groups()
            value = match[0][1:] if escaped else read_variable(environment, name) or default
            if value is None:
                unset = f"${{{name}}} is not set in the environment"
                raise ValueError(f"{unset}; to keep this text as it is, write $${{{name}}}")
            return value

        try:
            return _VARIABLE.sub(look_up, text)
        except ValueError as error:
            problems.append(Problem(key, str(error)))
            return text

    raw.update(_expand(raw, "", expand_text))
    return problems


def read_variable(environment: Mapping[str, str], name: str) -> str:
    """Return a variable, or else the text in the file that `NAME_FILE` names, or else "". Raises ValueError."""
    value = environment.get(name, "")
    path = environment.get(f"{name}_FILE", "")
    if value or not path:
        return value
    try:
        return read_text(Path(path)).strip()
    except OSError as error:
        raise ValueError(f"{name}_FILE: {path}: {error.strerror}") from None
    except TextFileError as error:
        raise ValueError(f"{name}_FILE: {path} {error}") from None


def list_variable_files(text: str, environment: Mapping[str, str]) -> list[Path]:
    """Return the files from which the variables in a text are read."""
    names = (match["name"] for match in _VARIABLE.finditer(text) if not match["escape"])
    paths = (environment.get(f"{name}_FILE") for name in names if not environment.get(name))
    return [Path(path) for path in paths if path]


def escape_variables(text: str) -> str:
    """Return a text that `expand_environment` turns into the given one."""
    return _VARIABLE.sub(lambda match: f"${match[0]}", text)


def escape_values(raw: dict[str, Any]) -> dict[str, Any]:
    """Return a parsed configuration that `expand_environment` turns into the given one."""
    return dict(_expand(raw, "", lambda text, _key: escape_variables(text)))


def list_required_variables(text: str) -> list[str]:
    """Return the sorted names of the variables that a text uses without a default."""
    matches = _VARIABLE.finditer(text)
    return sorted({match["name"] for match in matches if not match["escape"] and match["default"] is None})


def find_unset_variables(raw: dict[str, Any], environment: Mapping[str, str]) -> dict[str, str]:
    """Return each key of a parsed configuration whose value needs a variable that is not set, with that variable."""
    unset = {}

    def note(text: str, key: str) -> str:
        for name in list_required_variables(text):
            if not (environment.get(name) or environment.get(f"{name}_FILE")):
                unset[key] = name
        return text

    _expand(raw, "", note)
    return unset


def _expand(value: Any, key: str, expand_text: Callable[[str, str], str]) -> Any:
    """Return `value` with `expand_text` applied to all its texts, except the words of a `command`.

    An item of a list that is one variable becomes several items if the variable's value has commas.
    """
    if isinstance(value, dict):
        return {
            name: item if name == "command" else _expand(item, f"{key}.{name}".lstrip("."), expand_text)
            for name, item in value.items()
        }
    if isinstance(value, list):
        items = []
        for number, item in enumerate(value):
            expanded = _expand(item, f"{key}[{number}]", expand_text)
            is_variable = isinstance(item, str) and _VARIABLE.fullmatch(item)
            # An empty variable leaves an empty item, because an empty list of conditions would match everything.
            if is_variable:
                items += re.split(r"\s*,\s*(?![^{]*\})", expanded.strip())
            else:
                items.append(expanded)
        return items
    return expand_text(value, key) if isinstance(value, str) else value
