"""In a pod, a name is tried as written before the search domains of the machine."""

import os
from pathlib import Path

import pytest

from smtp_edge.base.dns import search_list

POD = "mail.svc.cluster.local svc.cluster.local cluster.local"


@pytest.mark.parametrize(
    ("text", "given", "used"),
    [
        (f"search {POD} home.example\noptions ndots:5\n", None, f"{POD} . home.example"),
        ("search a.example\nsearch mycluster svc.Cluster. cluster\n", None, "svc.Cluster. cluster . mycluster"),
        (f"search {POD}\n", None, None),
        ("search home.example office.example\n", None, None),
        ("", None, None),
        (f"search {POD} home.example\n", "office.example", "office.example"),
        ("", f"{POD} . home.example", f"{POD} . home.example"),
    ],
)
def test_only_a_pod_with_further_domains_gets_another_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, given: str | None, used: str | None
) -> None:
    (tmp_path / "resolv.conf").write_text(text)
    monkeypatch.setattr(search_list, "RESOLV_CONF", tmp_path / "resolv.conf")
    monkeypatch.setattr(os, "environ", {"LOCALDOMAIN": given} if given else {})
    search_list.order_search_list()
    assert os.environ.get("LOCALDOMAIN") == used
