"""Installs, starts and stops a host's systemd units. Units from a package are not overwritten."""

from __future__ import annotations

import shutil
import sys
from contextlib import suppress
from importlib.resources import files
from pathlib import Path

from lucos.api import requests
from lucos.api.client import CONFIGURATION, Client
from lucos.api.errors import read_ending
from lucos.common.child_processes import run_program
from lucos.common.errors import OperationFailed, Unreachable
from lucos.common.retries import Attempts
from lucos.hypervisors.libvirt.apparmor import install_guest_rules

AGENT = "luc-agent.service"
DISKS = "luc-disks.service"
_DROP_IN = "luc-guests.conf"
START_S = 60.0
_BOOTED = Path("/run/systemd/system")
_PACKAGED = (Path("/usr/lib/systemd/system"), Path("/lib/systemd/system"))
_OWN = Path("/etc/systemd/system")
# The paths in the .deb.
_LUC, _PYTHON = "/opt/luc/bin/luc", "/opt/luc/bin/python"


def systemd_runs() -> bool:
    return _BOOTED.is_dir()


def manages(config: Path) -> bool:
    """Whether the units run the services of this configuration."""
    return systemd_runs() and config.resolve() == CONFIGURATION.resolve()


def _units() -> dict[str, str]:
    folder = files("lucos.agent") / "units"
    return {unit.name: unit.read_text() for unit in folder.iterdir() if unit.name.endswith(".service")}


def install() -> None:
    """Write the units that no package installed, with this installation's paths, and the AppArmor rule."""
    install_guest_rules()
    program = shutil.which("luc", path=str(Path(sys.executable).parent)) or shutil.which("luc") or sys.argv[0]
    for name, text in _units().items():
        if not any((folder / name).exists() for folder in _PACKAGED):
            text = text.replace(_LUC, str(Path(program).absolute())).replace(_PYTHON, sys.executable)
            # This installation may be in a home folder.
            text = text.replace("ProtectHome=yes\n", "")
            (_OWN / name).write_text(text)
    for name in (f"{target}.target.d/{_DROP_IN}" for target in ("reboot", "poweroff")):
        if not any((folder / name).exists() for folder in _PACKAGED):
            (_OWN / name).parent.mkdir(exist_ok=True)
            (_OWN / name).write_text((files("lucos.agent") / "units" / _DROP_IN).read_text())
    _systemctl("daemon-reload")


def start(socket: Path) -> None:
    """Start the services now and at each boot, and wait until the agent answers at `socket`."""
    _systemctl("reset-failed", AGENT, check=False)
    _systemctl("enable", *_units())
    # An agent that fails at once records why; the loop below reports it.
    _systemctl("start", *_units(), check=False)
    for _ in Attempts(0.1, START_S):
        with suppress(Unreachable):
            Client(str(socket)).call(requests.Ping())
            return
        ending = read_ending(str(socket))
        if (ending and ending.removed) or _failed():
            break
    why, hint = (ending.message, ending.hint) if ending else ("it does not answer", "")
    raise OperationFailed(f"the agent did not start: {why}", hint=hint or "journalctl -u luc-agent says more")


def stop() -> None:
    """Stop the services and disable them."""
    _systemctl("disable", "--now", *_units(), check=False)


def stop_agent() -> None:
    _systemctl("stop", AGENT)


def start_agent_soon() -> None:
    _systemctl("reset-failed", AGENT, check=False)
    _systemctl("start", "--no-block", AGENT)


def reload_disks(*, wait: bool) -> None:
    """A reload stalls guests less than a restart. Only a restart is retried until the registry answers."""
    if wait:
        with suppress(OperationFailed):
            _systemctl("reload", DISKS)
            return
    _systemctl("restart", "--no-block", DISKS)


def _failed() -> bool:
    return _systemctl("is-active", AGENT, check=False).strip() in ("failed", "inactive")


def _systemctl(*words: str, check: bool = True) -> str:
    done = run_program("systemctl", *words, check=False, install_hint="apt install systemd")
    if check and done.returncode:
        raise OperationFailed(
            f"systemctl {' '.join(words)}: {done.stderr.strip()}", hint="systemctl status luc-agent"
        )
    return done.stdout
