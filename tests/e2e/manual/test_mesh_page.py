"""The commands, the settings and the firewall rules of docs/mesh.md, as printed, on five machines."""

from pathlib import Path

import pytest

from tests.support.processes.mesh_page import (
    FURTHER_RULE,
    FURTHER_SERVER,
    RULES,
    SERVERS,
    STEPS,
    follow_step,
    open_site,
)
from tests.support.processes.namespaces import unavailable
from tests.support.processes.page_servers import WAIT_S
from tests.support.processes.scene import wait_until

pytestmark = [pytest.mark.peer("ip", "nft", "unshare", "nsenter", "setpriv", "openssl"), pytest.mark.release]


def test_the_page_leads_from_five_servers_to_a_healthy_mesh(folder: Path) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    rules = RULES.replace("established,related accept", f"established,related accept\n{FURTHER_RULE}")
    with open_site(folder, rules, SERVERS | {"w1": "192.0.2.23"}) as site:
        for language, block in STEPS:
            follow_step(site, language, block)
        wait_until(lambda: b"you@example.org" in b"".join(site.list_delivered()), WAIT_S, "the mail is delivered")
        assert "mail of b1 and b2 has no other path" in site.machines["hq"].run("smtpmesh node drain")[1]
        branch = site.machines["b1"]
        wait_until(lambda: "behind node hq, which is drained" in branch.run("smtpmesh routes")[1], WAIT_S, "no path")
        site.follow("hq# smtpmesh node undrain\n")
        follow_step(site, "toml", "# in node.toml on b1\n[mesh]\nforward_calls = true\n")
        follow_step(site, "toml", '# in node.toml on hq\n[mesh]\nno_direct_link = ["w1"]\n')
        for name in ("b2", "gw1", "gw2"):
            file = site.machines[name].root / "etc/smtpmesh/node.toml"
            file.write_text(file.read_text().replace('["b*", ', '["w1", "b*", '))
        site.follow(FURTHER_SERVER)
        site.follow("hq# smtpmesh reload --everywhere\n...w1: ...\n")
        site.follow("w1# smtpmesh routes\n...w1 -> b1 -> hq -> gw1...\n")
        site.follow("w1# smtpmesh send you@example.org --from shop@example.org --wait\n...relayed to smart host...\n")
