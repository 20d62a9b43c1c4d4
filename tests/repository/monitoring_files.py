"""Where the alerts and the dashboard are, and the program that checks them."""

import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MONITORING = ROOT / "deploy" / "monitoring"
PROMTOOL = shutil.which("promtool") or next((str(path) for path in (ROOT / ".venv/peers").rglob("promtool")), None)
