"""Messages to the installer of a host."""

from __future__ import annotations

from typing import Self

from lucos.actors import Answer, Ask
from lucos.api.releases import HeldPackage, HostRelease
from lucos.common.errors import LucError
from lucos.common.jsonlines import Failure

INSTALLER = "installer"


class AskInstaller(Ask["InstallerState"], frozen=True):
    pass


class PackagePiece(Ask["InstallerState"], frozen=True):
    offset: int
    data: bytes


class AskPackage(Ask["PackageState"], frozen=True):
    def error_reply(self, error: LucError) -> InstallerState:
        return InstallerState.of_error(self.call_id, error)


class PassPiece(Ask["InstallerState"], frozen=True):
    """Send a piece of the held package to the installer of `node`."""

    node: str
    offset: int
    size_bytes: int


class PackageState(Answer, frozen=True):
    held: HeldPackage


class BeginInstall(Ask["InstallerState"], frozen=True):
    sha256: str


class PlanReboot(Ask["InstallerState"], frozen=True):
    """Prepare or start an upgrade reboot; see the request `RebootHost`."""

    now: bool = False
    ignore: tuple[str, ...] = ()
    downtime: bool = False


class InstallerState(Answer, frozen=True):
    """The installer's reply. `release` is set only in reply to `AskInstaller`."""

    release: HostRelease | None = None
    failure: Failure | None = None

    @classmethod
    def of_error(cls, call_id: int, error: LucError) -> Self:
        return cls(call_id, failure=Failure.of(error))

    def as_error(self) -> LucError | None:
        return self.failure.error() if self.failure else None
