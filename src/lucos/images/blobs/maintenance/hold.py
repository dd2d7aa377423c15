"""Keeps a host from collecting while its LUC has hosts of 0.2.0, whose saves a collection can damage.

The agent knows the hosts, and other processes collect. So the agent leaves a file in the host's state.
"""

from __future__ import annotations

from pathlib import Path

from lucos.common.errors import Refused

_FILE = "older-hosts"


def hold(state_dir: Path, hosts: str) -> None:
    """Without `hosts`, collections may run again."""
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
        f"no room is freed while {hosts} may run an earlier release: that can delete data that they save",
        hint="luc upgrade FILE.deb upgrades all hosts; then they free the room by themselves",
    )
