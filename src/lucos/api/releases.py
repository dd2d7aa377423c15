"""What the operation `releases` answers of each host."""

from __future__ import annotations

import msgspec

from lucos.model.ready import ready


@ready
class HeldPackage(msgspec.Struct, frozen=True):
    """The part of a package that a host has received, and that part's digest."""

    size_bytes: int = 0
    sha256: str = ""


@ready
class HostRelease(msgspec.Struct, frozen=True):
    """A host's upgrade status. An outdated host has only `version` and `pid`.

    `version`: of its agent; empty if that does not answer.
    `installs`: whether its agent can install a package.
    `obstacle`: why the agent cannot install packages on this host.
    `installed`: the version of its package; empty while that is half installed.
    `doing`: `install` or `reboot`.
    `failure`: why its last installation failed, or the check that it fails after its reboot.
    `failed_check`: the name of that check; absent if there is none.
    `rebooted`: whether `luc cluster upgrade` has rebooted it with this version.
    `needed`: why other hosts cannot do without it now.
    `backup_jobs`: how many backups, restores and their like its disk service runs.
    `arrivals`: the VMs that migrate to it from reachable autonomous sites, if the request names the host.
    """

    node: str
    address: str = ""
    version: str = ""
    pid: int = 0
    installs: bool = False
    obstacle: str = ""
    installed: str = ""
    architecture: str = ""
    doing: str = ""
    failure: str = ""
    rebooted: bool = False
    needed: str = ""
    backup_jobs: int = 0
    arrivals: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    failed_check: str | msgspec.UnsetType = msgspec.UNSET
