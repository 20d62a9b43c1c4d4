"""The set-up of the tests finds out which libraries an unpacked Debian package lacks."""

import shutil

import pytest

from deploy.tasks.debian import list_unmet_libraries


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("dpkg-query"), reason="needs Debian")
@pytest.mark.parametrize(
    ("depends", "unmet"),
    [
        ("libc6, adduser-of-nobody", []),
        ("libc6 (>= 2.0), libnowhere1", ["libnowhere1"]),
        ("libnowhere1 (>= 1.0)", ["libnowhere1"]),
        ("perl:any, libc6 (>= 99.0)", ["libc6"]),
        ("libc6 (= 99.0+dfsg-0+deb12u1)", ["libc6"]),
    ],
)
def test_a_library_is_unmet_if_it_is_absent_or_too_old(depends, unmet):
    assert list_unmet_libraries(depends) == unmet
