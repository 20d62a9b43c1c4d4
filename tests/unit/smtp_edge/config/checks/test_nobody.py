"""`check-config` warns of sections that load, and then match nobody."""

import pytest

from smtp_edge.setup.lone_file import check_lone_file

CLUSTER = 'route = [{ via = ["mx"] }]\n[[listener]]\nlisten = ":25"\nallow_networks = ["10.0.0.0/8"]\n'
LOGINS = '[[listener]]\nname = "users"\nlisten = ":587"\ntls = "starttls"\ncertificate = "c"\nauth_users = "u"\n'
LIMIT = '[[sender_limit]]\nlimits = ["5/hour"]\n'
SINK = '[[sink]]\nuse = "ratelimit"\nwith.messages = 5\n'


@pytest.mark.parametrize(
    ("sections", "warning"),
    [
        (LIMIT, "sender_limit[0] limits nobody"),
        (LIMIT + 'by = "client"', ""),
        (LOGINS + LIMIT, ""),
        (LOGINS + LIMIT + 'listeners = ["smtp"]', "sender_limit[0] limits nobody"),
        (LOGINS + LIMIT + 'only = ["ann"]\nexcept = ["Ann"]', "`except` has all names"),
        (SINK, "sink ratelimit limits nobody"),
        (LOGINS + SINK + 'rule = "auth=ann"', ""),
        (SINK + 'with.by = "client"\nrule = "auth=ann"', "its rule asks for a login"),
        (SINK + 'with.by = "client"\nrule = "auth!=ann"', ""),
    ],
)
def test_a_section_that_matches_nobody_gets_a_warning(tmp_path, sections, warning):
    (tmp_path / "cluster.toml").write_text(CLUSTER + sections)
    result = check_lone_file(tmp_path / "cluster.toml")
    assert not result.problems
    assert [warning in text for text in result.warnings] == ([True] if warning else [])
