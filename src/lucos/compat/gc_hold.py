"""Blocks garbage collection while the cluster has outdated hosts. It can damage the saves of 0.2.0.

Only the agent knows the hosts, so it leaves a file in the state directory for the collecting processes.
"""

from __future__ import annotations

from pathlib import Path

from lucos.common.errors import Refused

_FILE = "older-hosts"


def hold(state_dir: Path, hosts: str) -> None:
    """Block garbage collection because of `hosts`, or unblock it if that is empty."""
    if hosts:
        (state_dir / _FILE).write_text(hosts)
    else:
        (state_dir / _FILE).unlink(missing_ok=True)


def check_hold(state_dir: Path) -> None:
    try:
        hosts = (state_dir / _FILE).read_text() or "some hosts"
    except FileNotFoundError:
        return
    raise Refused(
        f"no space is freed while {hosts} may run an earlier release: that can delete data that they save",
        hint="install the package there, or luc host rm HOST; the space is then freed automatically",
    )
