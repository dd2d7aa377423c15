"""Our processes raise their open file limit and create private files."""

from __future__ import annotations

import resource
import subprocess
import sys
from pathlib import Path

_BEGIN = """
import faulthandler, resource, sys
from lucos.actors.process import set_up_process
set_up_process()
assert faulthandler.is_enabled()
files = [open("/dev/null") for _ in range(200)]
open(sys.argv[1], "w").close()
"""


def test_a_process_begins(tmp_path: Path) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    written = tmp_path / "written"
    subprocess.run(
        [sys.executable, "-c", _BEGIN, written],
        check=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (100, most)),
    )
    assert written.stat().st_mode & 0o777 == 0o600
