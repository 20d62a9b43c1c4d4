"""Lists the keys of each section of the configuration, with which the Helm chart checks its values."""

import json
from typing import get_args

from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import list_keys
from tests.manual.markdown import ROOT

KEYS = ROOT / "deploy/helm/smtpmesh/files/keys.json"


def render() -> str:
    """Return the text of `KEYS`. Each key has a line of its own, so that changes merge."""
    keys = {}
    for name, section in list_keys(Settings).items():
        kind, *_ = get_args(section.type) or (section.type,)
        keys[name] = sorted(list_keys(kind))
    return json.dumps(keys, indent=1) + "\n"
