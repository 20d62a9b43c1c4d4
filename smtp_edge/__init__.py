"""The SMTP relay: its server, client, queue, plugins (sinks) and administration.

    core                      receives, queues and sends mail
    features/builtin_sinks    virus scanning, DKIM, mailing lists and the other plugins that come with it
    control/health            decides what `smtpmesh health` says
    control/recovery          recovers from crashes and restored backups

`docs/architecture.md` describes all subpackages. The file `RELEASE` has the number of the last release. A build adds
the file `VERSION`, as `deploy/version.py` describes; a checkout has none, because asking git would slow every start.
"""

from pathlib import Path

_BUILT = Path(__file__).with_name("VERSION")
_RELEASE = Path(__file__).with_name("RELEASE")
__version__ = _BUILT.read_text().strip() if _BUILT.exists() else f"{_RELEASE.read_text().strip()}+checkout"
