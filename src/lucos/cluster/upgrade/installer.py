"""A host's part in an upgrade: installs the package with apt, reboots, and reports its status."""

from __future__ import annotations

import asyncio
import hashlib
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import get_args

import msgspec
from msgspec.structs import replace

import lucos
from lucos.actors import address
from lucos.actors.boot import boot_id
from lucos.api.answers import Status
from lucos.api.releases import HeldPackage, HostRelease
from lucos.cluster.disk_service import UNIT_VARIABLE, disks_dir, shares_images
from lucos.cluster.etcd import health
from lucos.cluster.member_plan import majority
from lucos.cluster.upgrade import package
from lucos.cluster.upgrade.messages import (
    INSTALLER,
    AskInstaller,
    AskPackage,
    BeginInstall,
    InstallerState,
    PackagePiece,
    PackageState,
    PassPiece,
    PlanReboot,
)
from lucos.cluster.upgrade.package import (
    FILE,
    FOLDER,
    LOG,
    NAME,
    UNIT,
    incompatibility,
    last_lines,
    read_package,
)
from lucos.common.atomic_files import write_durably
from lucos.common.errors import InputError, LucError, OperationFailed, Refused
from lucos.control.agent import AgentContext
from lucos.control.calls import call, sending_as, serve
from lucos.control.controller import Controller
from lucos.control.queries.examination import DOCTOR, EXAMINE_S, Examine
from lucos.disks.service import control
from lucos.resources.messages import HOST, SetDraining, TakeSnapshot
from lucos.storage import protocol

PACKAGE_BYTES_MAX = 1 << 30
ASK_S = 5.0
RETRY_S, RETRY_MAX_S = 3.0, 120.0
PASS_S = 90.0
_PACKAGED = "/opt/luc"
_Order = AskInstaller | AskPackage | PackagePiece | PassPiece | BeginInstall | PlanReboot


class _Reboot(msgspec.Struct, frozen=True):
    """The state of the reboot for a `version`. `boot` is the boot id at the time of the request.

    `done` is set once the host is healthy. That may take a later version, which then undrains the host.
    """

    version: str = ""
    undrain: bool = False
    boot: str = ""
    ignore: tuple[str, ...] = ()
    done: bool = False


def is_packaged() -> bool:
    """Whether this agent runs as the package's service. A lab agent must never upgrade or reboot a host."""
    return Path(lucos.__file__).is_relative_to(_PACKAGED) and UNIT_VARIABLE in os.environ


class Installer(Controller):
    """Serves the port `INSTALLER`. As a controller, completes an upgrade reboot."""

    name = "upgrade-reboot"
    period_s = initial_delay_s = RETRY_S

    def __init__(self, agent: AgentContext) -> None:
        super().__init__()
        self._agent = agent
        self._folder = Path(agent.config.agent.state_dir) / FOLDER.name
        self._record = self._folder / "reboot.json"
        self._unhealthy = self._failed_check = ""
        self._turn = asyncio.Lock()
        self._last_reboot = self._read_reboot()
        handlers = dict.fromkeys(get_args(_Order), self._answer)
        self.receive = serve(sending_as(agent, INSTALLER), handlers, self.spawn)

    @property
    def enabled(self) -> bool:
        return not self._last_reboot.done and self._last_reboot.boot not in ("", boot_id())

    async def _answer(self, order: _Order, _sender: str) -> InstallerState | PackageState:
        try:
            async with self._turn:
                if isinstance(order, AskInstaller):
                    return InstallerState(order.call_id, await asyncio.to_thread(self._release))
                if isinstance(order, AskPackage):
                    return PackageState(order.call_id, await asyncio.to_thread(self._held))
                if isinstance(order, PassPiece):
                    await self._pass(order)
                elif not is_packaged():
                    raise Refused(self._release().obstacle, hint="upgrade it as it was installed")
                elif await asyncio.to_thread(self._unit_state) == "active":
                    raise Refused(f"{self._agent.node} is installing a package", hint="wait for that")
                elif isinstance(order, PackagePiece):
                    await asyncio.to_thread(self._write, order)
                elif isinstance(order, BeginInstall):
                    await asyncio.to_thread(self._install, order.sha256)
                else:
                    await self._reboot(order)
        except OSError as error:
            why = f"{self._agent.node} cannot write to {self._folder}: {error.strerror}"
            raise OperationFailed(why, hint="luc doctor --all") from error
        return InstallerState(order.call_id)

    def _release(self) -> HostRelease:
        node = self._agent.node
        release = HostRelease(node, version=lucos.__version__, installs=True)
        if not is_packaged():
            return replace(release, obstacle=f"the agent of {node} does not run as a service of the package")
        unit, reboot, (installed, architecture) = self._unit_state(), self._read_reboot(), _installed()
        failure, check = self._unhealthy, self._failed_check
        if unit == "failed":
            failure, check = "apt has failed", ""
            with suppress(OSError):
                failure += f": {last_lines((self._folder / LOG).read_text(errors='replace'))}"
        return replace(
            release,
            installed=installed,
            architecture=architecture,
            doing="install" if unit == "active" else "reboot" if reboot.boot and not reboot.done else "",
            failure=failure,
            failed_check=check or msgspec.UNSET,
            rebooted=reboot.done and reboot.version == lucos.__version__,
            needed=self._needed(),
            backup_jobs=self._backup_jobs(),
        )

    def _backup_jobs(self) -> int:
        with suppress(LucError):
            return len(control.ask(disks_dir(self._agent.config), protocol.BackupJobs(), ASK_S / 2))
        return 0

    def _needed(self) -> str:
        config, node = self._agent.config, self._agent.node
        if config.images.offer and not shares_images(config):
            return f"{node} keeps the images of this cluster"
        state = health(config, ASK_S / 2)
        voters = [member for member in state.members if not member.learning]
        others = [member for member in voters if member.host != node and not member.error]
        if state.kind == "sqlite" or len(others) < majority(len(voters)):
            return f"the registry does not work without {node}"
        return ""

    def _unit_state(self) -> str:
        # is-active would load a unit that has gone, of which systemd 252 complains in the journal each time.
        row = package.run("systemctl", "list-units", "--all", "--plain", "--no-legend", "--full", UNIT).stdout
        state = row.split()[2] if row.strip() else "inactive"
        return "active" if state.endswith("activating") else state

    def _held(self) -> HeldPackage:
        with suppress(FileNotFoundError), (self._folder / FILE).open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
            return HeldPackage(file.tell(), sha256)
        return HeldPackage()

    async def _pass(self, order: PassPiece) -> None:
        def read() -> bytes:
            with (self._folder / FILE).open("rb") as file:
                return os.pread(file.fileno(), order.size_bytes, order.offset)

        piece = partial(PackagePiece, offset=order.offset, data=await asyncio.to_thread(read))
        await call(self._agent, address(order.node, INSTALLER), piece, PASS_S)

    def _write(self, piece: PackagePiece) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        with (self._folder / FILE).open("ab" if piece.offset else "wb") as file:
            if piece.offset != file.tell() or piece.offset + len(piece.data) > PACKAGE_BYTES_MAX:
                why = f"{self._agent.node} has {file.tell()} bytes of a package, not {piece.offset}"
                raise InputError(why, hint="send it again")
            file.write(piece.data)

    def _install(self, sha256: str) -> None:
        node, sent = self._agent.node, read_package(self._folder / FILE)
        if sent.sha256 != sha256:
            raise InputError(f"{node} has got another package than was checked", hint="send it again")
        installed, architecture = _installed()
        if why := incompatibility(sent, node, architecture, lucos.__version__, installed):
            raise Refused(why)
        package.run("systemctl", "reset-failed", UNIT)
        if (begun := package.run(*package.install_command(sent))).returncode:
            raise OperationFailed(f"{node} cannot start apt: {last_lines(begun.stderr)}")

    # --- Reboots ----------------------------------------------------------------------------------------

    async def _reboot(self, order: PlanReboot) -> None:
        node, planned = self._agent.node, self._read_reboot()
        snapshot = await call(self._agent, HOST, TakeSnapshot, ASK_S)
        # A drain left by an interrupted upgrade must be undone too.
        undrain = not snapshot.node.draining or (planned.undrain and not planned.done)
        planned = _Reboot(lucos.__version__, undrain)
        self._write_reboot(planned)
        if not order.now:
            return
        if not order.downtime and (why := await asyncio.to_thread(self._needed)):
            raise Refused(f"{node} does not reboot: {why}", hint="luc doctor says why")
        self._write_reboot(replace(planned, boot=boot_id(), ignore=order.ignore))
        if (asked := await asyncio.to_thread(package.run, "systemctl", "reboot", "--no-block")).returncode:
            self._write_reboot(planned)
            raise OperationFailed(f"{node} does not reboot: {last_lines(asked.stderr)}")

    async def step(self) -> None:
        """After an upgrade reboot, undo the upgrade's drain once this host is healthy.

        The host does this itself, because `luc cluster upgrade` exits when its own host reboots.
        """
        reboot, self.period_s = self._last_reboot, min(1.5 * self.period_s, RETRY_MAX_S)
        try:
            examined = await call(self._agent, DOCTOR, partial(Examine, others=()), EXAMINE_S)
            errors = (f for f in examined.findings if f.status is Status.ERROR)
            if failed := next((f for f in errors if f.check not in reboot.ignore), None):
                self._unhealthy, self._failed_check = f"{failed.check}: {failed.text}", failed.check
            else:
                self._unhealthy = self._failed_check = ""
                if reboot.undrain:
                    await call(self._agent, HOST, partial(SetDraining, draining=False), ASK_S)
                self._write_reboot(replace(reboot, done=True))
                self._last_reboot = replace(reboot, done=True)
        except (LucError, OSError) as error:
            self._unhealthy, self._failed_check = str(error), ""

    def _read_reboot(self) -> _Reboot:
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode(self._record.read_bytes(), type=_Reboot)
        return _Reboot()

    def _write_reboot(self, reboot: _Reboot) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        write_durably(self._record, msgspec.json.encode(reboot))


def _installed() -> tuple[str, str]:
    """The version of the package, "" unless it is wholly installed, and this host's architecture."""
    output = package.run("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", NAME).stdout
    state, _, version = output.partition(" ")
    return version if state == "installed" else "", package.run("dpkg", "--print-architecture").stdout.strip()
