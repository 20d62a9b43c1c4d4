"""node.toml and the cluster.toml that it includes: merging, the file that an error names, and the named files."""

import copy
import random
from pathlib import Path
from typing import Any, get_args

import pytest

from smtp_edge.config.files.named_files import list_named_files
from smtp_edge.config.files.shared_file import Sources, find_shared_file, read_sources
from smtp_edge.config.load import ConfigurationError, load_configuration, load_sources
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import list_keys

NODE = 'include = "cluster.toml"\n[node]\nname = "a"\n'
SHARED = """
[queue]
retry_first_s = 5
retry_max_s = 50
[[listener]]
allow_networks = ["192.0.2.0/24"]
[[listener]]
name = "other"
listen = "127.0.0.1:2587"
[[smart_host]]
name = "up"
host = "192.0.2.25"
[[route]]
via = ["up"]
"""


def write(folder: Path, own: str = "", shared: str = "") -> Path:
    (folder / "cluster.toml").write_text(SHARED + shared)
    (folder / "node.toml").write_text(NODE + own)
    return folder / "node.toml"


def load(folder: Path, own: str = "", shared: str = "") -> Settings:
    return load_configuration(write(folder, own, shared), files=False)[0]


def test_values_of_the_node_win_key_by_key(tmp_path: Path) -> None:
    own = '[queue]\nretry_max_s = 70\n[[listener]]\nname = "own"\nlisten = "127.0.0.1:26"\n'
    settings = load(tmp_path, own + '[[listener]]\nlisten = "127.0.0.1:25"\n')
    assert (settings.queue.retry_first_s, settings.queue.retry_max_s) == (5, 70)
    assert [(it.name, it.listen, len(it.allow_networks)) for it in settings.listener] == [
        ("smtp", "127.0.0.1:25", 1),
        ("other", "127.0.0.1:2587", 0),
        ("own", "127.0.0.1:26", 0),
    ]


@pytest.mark.parametrize(
    "keys",
    [
        'host = "smtp.example.org"\ntls = "starttls"\nuser = "${NOT_SET}"\npassword_file = "absent"\nshare = 0.1',
        'provider = "ses"\nregion = "eu-west-1"\nuser = "u"\npassword_file = "absent"\nadd_headers = ["X-A: b"]',
        'protocol = "mailgun"\ndomain = "mg.example.org"\npassword_file = "absent"',
        'socket = "/run/lmtp"\nprotocol = "lmtp"',
    ],
)
def test_node_marks_a_shared_host_as_elsewhere_and_needs_none_of_its_secrets(tmp_path: Path, keys: str) -> None:
    section = '[[smart_host]]\nname = "far"\n'
    host = load(tmp_path, f"{section}elsewhere = true\n", f"{section}size_bytes_max = 9000000\n{keys}\n").smart_host[1]
    assert (host.elsewhere, host.host, host.password_file, host.size_bytes_max) == (True, "", None, 9_000_000)


def test_closed_links_are_named_in_the_node_s_own_file(tmp_path: Path) -> None:
    keys = '[mesh]\nno_direct_link = ["gw1", "branch-*"]\n'
    assert load(tmp_path, own=keys).mesh.no_direct_link == ("gw1", "branch-*")
    with pytest.raises(ConfigurationError, match="belongs to one node"):
        load(tmp_path, shared=keys)
    with pytest.raises(ConfigurationError, match="is not the name of a node"):
        load(tmp_path, own='[mesh]\nno_direct_link = ["gw1:7946"]\n')


def test_only_the_node_s_own_file_lets_it_forward_calls(tmp_path: Path) -> None:
    keys = "[mesh]\nforward_calls = true\n"
    assert load(tmp_path, own=keys).mesh.forward_calls
    with pytest.raises(ConfigurationError, match="belongs to one node"):
        load(tmp_path, shared=keys)


def test_sink_of_the_node_changes_a_shared_one_only_by_name(tmp_path: Path) -> None:
    shared = '[[sink]]\nuse = "ratelimit"\nwith = { messages = 1, per_s = 2 }\n'
    own = '[[sink]]\nuse = "ratelimit"\n[[sink]]\nname = "ratelimit"\nwith = { messages = 3 }\n'
    assert [sink.with_ for sink in load(tmp_path, own, shared).sink] == [{"messages": 3, "per_s": 2}, {}]


def test_node_without_the_include_ignores_the_other_file(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text("not TOML")
    (tmp_path / "node.toml").write_text('[node]\nname = "a"\n' + SHARED)
    assert load_configuration(tmp_path / "node.toml", files=False)[0].queue.retry_max_s == 50
    assert find_shared_file(tmp_path / "node.toml") is None
    assert read_sources(tmp_path / "node.toml").list_shared_files() == []


@pytest.mark.parametrize(
    ("own", "shared", "begins"),
    [
        ("", "[dns]\ntimeout_s = -1", "cluster.toml: dns.timeout_s: must be"),
        ("[dns]\ntimeout_s = -1", "[dns]\ntimeout_s = 1", "node.toml: dns.timeout_s: must be"),
        ("[dns]\ncache_max = 1", "[dns]\ntimeout_s = -1", "cluster.toml: dns.timeout_s: must be"),
        ('[[listener]]\nname = "other"\ntls = "x"', "", "node.toml: listener[0].tls: must be"),
        ('[[smart_host]]\nname = "own"\nhost = "h"\nport = 0', "", "node.toml: smart_host[0].port: must be"),
        ("[[route]]\ntransit = false", 'priority = "x"', "cluster.toml: route[0].priority: must be"),
        ('[[smart_host]]\nname = "up"\n[[smart_host]]\nname = "up"\nhost = "h"', "", "node.toml: smart_host[1].name"),
        ("", '[dsn]\nauthor = "${UNSET_VARIABLE}"', "cluster.toml: dsn.author: ${UNSET_VARIABLE} is not set"),
        ("", "[dns", "cluster.toml: is not valid TOML"),
        ("", "[gossip]", "cluster.toml: gossip: belongs to one node; move it to node.toml"),
        ("", '[admin]\nlisten = "unix:x"', "cluster.toml: admin.listen: belongs to one node"),
        (
            '[[access]]\naction = "permit"',
            '[[access]]\naction = "reject"',
            "cluster.toml: access: is also in node.toml",
        ),
        ("[route]", "", "cluster.toml: route: is written in another form in node.toml"),
        ('include = "x"', "", "node.toml: node.include: must be written before the first section"),
    ],
)
def test_error_names_the_file_that_has_it(tmp_path: Path, own: str, shared: str, begins: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load(tmp_path, own, shared)
    assert str(caught.value).startswith(f"{tmp_path}/{begins}")


def test_shared_file_is_read_as_windows_saves_it_and_must_exist(tmp_path: Path) -> None:
    clean = load(tmp_path)
    (tmp_path / "cluster.toml").write_text(SHARED.replace("\n", "\r\n"), "utf-16")
    assert load_configuration(tmp_path / "node.toml", files=False)[0] == clean
    (tmp_path / "cluster.toml").unlink()
    with pytest.raises(ConfigurationError, match=r"cluster\.toml: there is no such file, but node\.toml includes it"):
        load_configuration(tmp_path / "node.toml")


FILES = """
[[auth]]
name = "users"
use = "file"
path = "users"
[[auth]]
name = "dovecot"
use = "dovecot"
path = "socket"
[[access]]
action = "reject"
client = ["!cidr:tables/good", "/etc/bad", "fe::1"]
[[sink]]
use = "dkim"
with = { domain = "example.org", selector = "s", key = "dkim/s.key" }
[[sink]]
use = "restrictions"
with = { sender = ["check_sender_access unionmap:{hash:a, proxy:pgsql:../b.cf, regexp:{ {/x/ OK} }}"] }
[[sink]]
use = "own:Sink"
with = { key = "not a file", token_file = "token" }
"""


def test_named_files_are_listed_with_their_place_and_secrecy(tmp_path: Path) -> None:
    files = read_sources(write(tmp_path, "", FILES)).list_shared_files()
    assert [(it.key, it.name or it.path, it.secret) for it in files] == [
        ("auth[0].path", "users", True),
        ("access[0].client", "tables/good", False),
        ("access[0].client", Path("/etc/bad"), False),
        ("sink[0].with.key", "dkim/s.key", True),
        ("sink[1].with.sender", "a", False),
        ("sink[1].with.sender", tmp_path.parent / "b.cf", True),
        ("sink[2].with.token_file", "token", True),
    ]


def test_relative_paths_in_sinks_and_tables_begin_at_the_folder(tmp_path: Path) -> None:
    settings = load(tmp_path, "", FILES)
    assert settings.sink[0].with_["key"] == f"{tmp_path}/dkim/s.key"
    assert settings.sink[2].with_ == {"key": "not a file", "token_file": f"{tmp_path}/token"}
    assert settings.access[0].client[:2] == (f"!cidr:{tmp_path}/tables/good", "/etc/bad")


def test_every_path_setting_is_known_as_a_file() -> None:
    unknown = []
    for name, section in list_keys(Settings).items():
        for key, item in list_keys((get_args(section.type) or [section.type])[0]).items():
            raw = {name: {key: "x"} | ({"use": "file"} if name == "auth" else {})}
            if Path in (item.type, *get_args(item.type)) and not list_named_files(raw, Path("/etc")):
                unknown.append(f"{name}.{key}")
    own = ["node.data_dir", "cluster.ca", "cluster.certificate", "cluster.key", "cluster.revocations"]
    assert unknown == [*own, "smart_host.socket"]


@pytest.mark.slow
def test_files_of_any_shape_are_loaded_or_refused_and_stay_unchanged() -> None:
    rng = random.Random(66)
    words = ["listener", "sink", "access", "admin", "name", "use", "with", "key", "tables", "dkim", "hash:x", "listen"]

    def draw(depth: int) -> Any:
        table = {rng.choice(words): draw(depth - 1) for _ in range(rng.randrange(4))} if depth else {}
        return rng.choice([table, table, [table], [table, table], rng.choice(words), 1, []])

    for _ in range(400):
        own, shared = ({rng.choice(words[:4]): draw(3) for _ in range(2)} for _ in range(2))
        sources = Sources(Path("node.toml"), own, Path("cluster.toml"), shared)
        before = copy.deepcopy((own, shared))
        sources.list_shared_files()
        with pytest.raises(ConfigurationError):  # noqa: PT012
            sources.check()
            load_sources(sources, files=False)
        assert (own, shared) == before
