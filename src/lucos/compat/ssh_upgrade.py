"""Installs the package by ssh, on a host of 0.2.0 or earlier, whose agent cannot install packages."""

from __future__ import annotations

import shlex
import shutil

from lucos.api.releases import HostRelease
from lucos.cluster.upgrade.package import FILE, FOLDER, LOG, NAME, UNIT, Package, install_command, last_lines
from lucos.common.child_processes import run_program
from lucos.common.errors import OperationFailed

# Never prompt, and trust only host keys that root already knows.
_OPTIONS = ("BatchMode=yes", "StrictHostKeyChecking=yes", "ConnectTimeout=10", "ServerAliveInterval=15")


def install_by_ssh(host: HostRelease, package: Package) -> str:
    """Install the package over ssh. Returns "", or why root cannot log in. Raises `OperationFailed`."""
    if not shutil.which("ssh"):
        return "this host has no ssh"
    refusals = []
    for place in filter(None, (host.address, host.node)):
        ssh = ["ssh", *(f"-o{option}" for option in _OPTIONS), f"root@{place}"]
        # Behind NAT an address may be that of another machine.
        is_it = f'dpkg -s {NAME} >/dev/null && [ "$(systemctl show -P MainPID luc-agent)" = {host.pid} ]'
        if (tried := run_program(*ssh, is_it, check=False)).returncode:
            refusals.append(last_lines(tried.stderr) or f"{place} does not run that agent from the package")
            continue
        script = f"""set -e
            while systemctl is-active -q {UNIT}; do sleep 1; done
            mkdir -p {FOLDER}; cd {FOLDER}; cat >{FILE}; : >{LOG}
            echo '{package.sha256}  {FILE}' | sha256sum --check --quiet >&2
            systemctl reset-failed {UNIT} 2>/dev/null || true
            {shlex.join(install_command(FOLDER, "--wait"))} || {{ cat {LOG} >&2; exit 1; }}"""
        if (done := run_program(*ssh, script, input=package.path.read_bytes(), check=False)).returncode:
            raise OperationFailed(
                f"{host.node} was not upgraded: {last_lines(done.stderr)}",
                hint=f"{FOLDER / LOG} there says more; the same command continues afterwards",
            )
        return ""
    return refusals[0]
