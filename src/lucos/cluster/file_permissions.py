"""Restricts VM data and keys to root. Earlier releases let local users read some of them."""

from __future__ import annotations

import os
from pathlib import Path

from lucos.actors.private import close_to_others, private_folder
from lucos.api.errors import ending_file
from lucos.cluster.join.config_files import CONFIG, OURS
from lucos.control.config import AgentConfig


def keep_private(config: AgentConfig) -> None:
    """Deny other users access to the agent's folders. QEMU's user can still open its sockets by path."""
    private_folder(Path(config.agent.state_dir))
    keys, run, node = (
        Path(config.security.keyring).parent,
        Path(config.agent.socket).parent,
        config.agent.node,
    )
    for name in (*OURS, f"{CONFIG}.old", f"{node}.pem", f"{node}.key"):
        close_to_others(keys / name)
    if (
        keys / CONFIG
    ).exists():  # luc cluster create made it; any other folder may have files for others, too
        close_to_others(keys, passable=True)
    if str(run) in os.environ.get("RUNTIME_DIRECTORY", "").split(":"):  # systemd made it for us
        close_to_others(run, passable=True)
    for name in ("guard", "guard.lock", "boot", ending_file(config.agent.socket).name):
        close_to_others(run / name)
