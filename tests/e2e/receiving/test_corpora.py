"""Mail that others have collected, because it broke somebody: through a relay octet by octet, or refused by a rule.

    bounces   reports of many kinds of mail servers (flufl.bounce)
    mime      what MIME parsers stumble over (enmime)
    email     the same, of Python itself
    samples   SpamAssassin's two

Each is sent by DATA and by BDAT with its lines ended by CRLF, and once as it lies there, where bare LF is what the rule
refuses. `deploy/run.py test` unpacks the packages that bring them.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.corpora import (
    BARE,
    FOLDERS,
    SETTINGS,
    TAKEN,
    Scene,
    Sender,
    as_relayed,
    files_of,
    with_crlf,
)
from tests.long_form import for_release
from tests.support.servers.keeper import Keeper


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    edge = find_port(set())
    folder = tmp_path_factory.mktemp("corpora")
    with Keeper() as keeper:
        ways = {"keeper": keeper.port}
        with Cluster(folder, relays=("A",), hosts=(), external=ways, settings=SETTINGS.format(edge=edge)) as cluster:
            cluster.start()
            yield Scene(edge, keeper)


@pytest.fixture(params=FOLDERS)
def corpus(request: pytest.FixtureRequest) -> tuple[str, list[Path]]:
    name = str(request.param)
    if not files_of(name):
        pytest.skip(f"needs the corpus {name} (python3 deploy/run.py test unpacks it)")
    return name, files_of(name)


@pytest.mark.rfc("5321 3.6.3", "5321 4.4b", "5321 6.4")
@pytest.mark.parametrize("way", ["data", *for_release("bdat")])
def test_each_message_arrives_octet_by_octet(scene: Scene, corpus: tuple[str, list[Path]], way: str) -> None:
    name, files = corpus
    sent = {
        f"{name}.{way}.{number}@out.test": (path, with_crlf(path.read_bytes())) for number, path in enumerate(files)
    }
    with Sender(scene.edge) as sender:
        replies = {who: sender.send(who, data, way) for who, (_, data) in sent.items()}
    assert {reply for reply in replies.values() if not reply.startswith(TAKEN)} == set()
    arrived = scene.arrived(set(sent))
    assert [path.name for who, (path, data) in sent.items() if arrived[who] != as_relayed(data)] == []


@pytest.mark.parametrize("way", [*for_release("data"), "bdat"])
def test_as_it_lies_there_it_is_refused_for_its_line_ends_or_arrives(
    scene: Scene, corpus: tuple[str, list[Path]], way: str
) -> None:
    name, files = corpus
    taken: dict[str, bytes] = {}
    with Sender(scene.edge) as sender:
        for number, path in enumerate(files):
            who, data = f"{name}.{way}.raw{number}@out.test", path.read_bytes()
            reply = sender.send(who, data, way)
            if re.search(rb"\r(?!\n)|(?<!\r)\n", data):
                assert reply == BARE, path
            else:
                assert reply.startswith(TAKEN), path
                taken[who] = data if data.endswith(b"\r\n") or not data else data + b"\r\n"
    assert scene.arrived(set(taken)) == taken
