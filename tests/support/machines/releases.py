"""The releases, from the table in the changelog."""

import os
import re
from pathlib import Path

from lucos import __version__

CHANGELOG = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()
COMMITS = dict(re.findall(r"^\| ([\d.]+) \| [\d-]+ \| `(\w+)` \|$", CHANGELOG, re.MULTILINE))
"""By version, the latest first."""
LAST_RELEASE = next(version for version in COMMITS if version != __version__)
UPGRADE_FROM = os.environ.get("UPGRADE_FROM") or LAST_RELEASE
