"""Starts the disk service. luc-disks.service runs `python -m lucos.agent.disks CONFIG`.

With the running service's pid as a second argument, the command starts a replacement.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from lucos.actors.private import private_folder
from lucos.cluster.disk_service import RESTART_S, disks_dir, reload, service_command
from lucos.cluster.file_permissions import keep_private
from lucos.common.errors import LucError
from lucos.control.config import AgentConfig, load_config
from lucos.disks.service import control
from lucos.disks.service.succession import announce
from lucos.storage import protocol


def main(config: AgentConfig) -> None:
    """Wait until no other disk service runs on this host, then exec the service."""
    folder = disks_dir(config)
    keep_private(config)
    private_folder(folder)
    if config.network.relay:
        from lucos.cluster.key_exchange import keys_file, open_tunnel

        if not keys_file(config).exists():  # afterwards the agent manages the tunnel
            asyncio.run(open_tunnel(config))
    while control.answers(folder):
        announce()
        with suppress(LucError):
            control.ask(folder, protocol.Last())
        time.sleep(RESTART_S / 10)
    command = service_command(config)
    os.execv(command[0], command)


if __name__ == "__main__":
    if sys.argv[2:]:
        reload(load_config(Path(sys.argv[1])), int(sys.argv[2]))
    else:
        main(load_config(Path(sys.argv[1])))
