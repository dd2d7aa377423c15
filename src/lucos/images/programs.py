"""Running the programs that make file systems and unpack packages."""

from __future__ import annotations

import subprocess
from pathlib import Path

from lucos.common.errors import EnvironmentMissing, OperationFailed


def run_program(*command: str, cwd: Path, absent: str, failed: str = "") -> str:
    """Run a program and return its output. `absent` and `failed` are the hints for these two errors."""
    try:
        done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=300, check=False)
    except FileNotFoundError:
        raise EnvironmentMissing(f"the program {command[0]} is absent", hint=absent) from None
    except subprocess.TimeoutExpired:
        raise OperationFailed(f"{' '.join(command[:2])} did not end within 300 s") from None
    if done.returncode != 0:
        last = (done.stderr.strip() or "no message").splitlines()[-1]
        raise OperationFailed(f"{' '.join(command[:2])} failed: {last}", hint=failed)
    return done.stdout
