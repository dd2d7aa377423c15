"""The releases, from the table in the changelog."""

import os
import re
from pathlib import Path

CHANGELOG = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()
COMMITS = dict(re.findall(r"^\| ([\d.]+) \| [\d-]+ \| `(\w+)` \|$", CHANGELOG, re.MULTILINE))
"""By version, the latest first."""
LAST_RELEASE = next(iter(COMMITS))
UPGRADE_FROM = os.environ.get("UPGRADE_FROM") or LAST_RELEASE
