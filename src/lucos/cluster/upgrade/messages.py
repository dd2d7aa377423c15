"""Messages to the installer of a host. The reply is `InstallerState`, or `PackageState` to `AskPackage`."""

from __future__ import annotations

from lucos.actors import Message
from lucos.api.releases import HeldPackage, HostRelease
from lucos.common.jsonlines import Failure

INSTALLER = "installer"


class AskInstaller(Message, frozen=True):
    call_id: int


class PackagePiece(Message, frozen=True):
    call_id: int
    offset: int
    data: bytes


class AskPackage(Message, frozen=True):
    call_id: int


class PassPiece(Message, frozen=True):
    """Send a piece of the held package to the installer of `node`."""

    call_id: int
    node: str
    offset: int
    size_bytes: int


class PackageState(Message, frozen=True):
    call_id: int
    held: HeldPackage


class BeginInstall(Message, frozen=True):
    call_id: int
    sha256: str


class PlanReboot(Message, frozen=True):
    """Prepare or start an upgrade reboot; see the request `RebootHost`."""

    call_id: int
    now: bool = False
    ignore: tuple[str, ...] = ()
    downtime: bool = False


class InstallerState(Message, frozen=True):
    """The installer's reply. `release` is set only in reply to `AskInstaller`."""

    call_id: int
    release: HostRelease | None = None
    failure: Failure | None = None
