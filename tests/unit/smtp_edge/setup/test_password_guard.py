"""The new password of a sink or of the queue's database does not go to the server that the node still uses."""

from pathlib import Path

import pytest

from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.load import load_configuration
from smtp_edge.setup.password_guard import guard_sink_passwords, guard_store_password

SQL = '[[sink]]\nuse = "sql"\nwith = { url = "mysql://u@other.test/d" }\n'
SECTIONS = {
    "sink": SQL + '[[sink]]\nuse = "sql"\nwith = { url = "mysql://u@old.test/d", password_file = "PATH" }\n',
    "events": '[events]\nurl = "https://old.test/"\nsecret_file = "s"\nuser = "u"\npassword_file = "PATH"\n',
    "queue": '[queue]\nstore = "postgresql://u@old.test/d"\nstore_password_file = "PATH"\n',
}


@pytest.mark.parametrize("section", SECTIONS)
@pytest.mark.parametrize(("server", "in_use"), [("old.test", "the second"), ("new.test", "first")])
async def test_a_new_password_is_used_only_for_the_same_server(tmp_path: Path, section, server, in_use) -> None:
    config = tmp_path / "node.toml"
    path = tmp_path / "password"
    config.write_text('[node]\nname = "a"\n[[route]]\nvia = ["mx"]\n' + SECTIONS[section].replace("PATH", str(path)))
    path.write_text("first")
    password = Watched(path.read_text, path)
    guard = guard_store_password if section == "queue" else guard_sink_passwords
    guard([password], load_configuration(config, files=False)[0])
    config.write_text(config.read_text().replace("old.test", server) + '[log]\nlevel = "debug"\n')
    path.write_text("the second")
    assert await password.current() == in_use
