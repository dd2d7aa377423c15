"""Watches guests while they boot, and reports those that are stuck.

A watch begins when a guest starts, reboots or arrives. It ends when the guest's agent connects, or after
`WATCH_S` without a symptom. So a host whose guests are up does nothing here.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any, NamedTuple
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import msgspec

from lucos.actors import ports
from lucos.actors.ports import DomainChanged, VmSample
from lucos.common.errors import ErrorKind, LucError, Refused, UnknownObject
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.common.machines import Reading
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Call, Domains
from lucos.hypervisors.libvirt.guest.cd_prompt import answer_cd_prompt
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.vnc import open_screen
from lucos.hypervisors.settings import HypervisorSettings
from lucos.model import VmState
from lucos.screens.picture import Picture
from lucos.screens.rfb import Screen

WATCH_S = 900.0
PAUSE_MIN_S, PAUSE_STUCK_S, PAUSE_MAX_S = 5.0, 15.0, 60.0

NO_BOOT_DEVICE, PANIC, LOADER = "no boot device", ports.PANIC, "boot loader hangs"
_ESCAPE = re.compile(r"\x1b\[[0-9;=?]*[A-Za-z]|[^\n -~]")
_CURSOR_MOVE = re.compile(r"\x1b\[[0-9;]*H")
_PANIC = re.compile(r"Kernel panic - not syncing: (.*)")
_TAIL_MAX, _WHY_MAX = 4096, 200
# Linux may print log lines after a prompt.
_LOG = r"(\s*\[ *\d+\.\d+\].*+)*"
ASKS_NETWORK = ">>Start "
"""How UEFI begins the line that it shows while it waits for a boot server."""
_BEFORE_SYSTEM = {
    "refused by secure boot": r"failed to load .*: Access Denied(\s+BdsDxe.*+)*\s+BdsDxe: Press any key.*",
    NO_BOOT_DEVICE: r"No bootable device\..*|No bootable option or device was found\.(\s+BdsDxe.*)?"
    r"|>>Start (PXE|HTTP Boot) over IPv\d\.*|Missing operating system\.?"
    r"|This is not a bootable disk.*+\s*+.*+",
    "firmware shell": r"(?P<prompt>Shell>).*",
    "boot loader prompt": r"(?P<prompt>grub( rescue)?>|^boot:).*",
    "boot loader failed": r"Boot failed: please change disks.*|^Boot error|BOOTMGR is missing\s++.*+",
    LOADER: r"^(Booting from (Hard Disk|DVD/CD|0000:7c00)|GRUB|Welcome to GRUB"
    r"|(SYS|ISO)LINUX \d|BdsDxe: starting).*",
}
_IN_SYSTEM = {
    PANIC: rf"---\[ end Kernel panic - not syncing: (?P<why>.*?)( \]---)?${_LOG}",
    "no root file system": rf"^(\(initramfs\)|dracut:/#){_LOG}",
}


# Why a guest does not come up, from what it printed last and from the state of its processor.
# A phrase counts only as the last thing printed. Those of firmware and boot loaders count only while no
# operating system runs, because they stay on the screen of a guest that does not use it.
class Symptom(NamedTuple):
    """`words` is the guest's output, without what a user typed. `why` is the reason that it gives."""

    cause: str
    words: str
    why: str = ""

    @property
    def before_system(self) -> bool:
        return self.cause in _BEFORE_SYSTEM

    def __str__(self) -> str:
        return f"{self.cause}: {self.why}" if self.why else self.cause


def symptoms(*outputs: str) -> list[Symptom]:
    """The symptoms at the ends of a guest's outputs, the most specific first."""
    tails = [_readable(output)[-_TAIL_MAX:] for output in outputs]
    return [
        Symptom(
            cause, found.groupdict().get("prompt") or found[0], found.groupdict().get("why", "")[:_WHY_MAX]
        )
        for cause, phrase in (_IN_SYSTEM | _BEFORE_SYSTEM).items()
        for tail in tails
        if (found := re.search(rf"(?m)(?:{phrase})\Z", tail))
    ]


def panic_in(output: str) -> Symptom | None:
    """Find a kernel panic anywhere in the output, for a guest that has rebooted since."""
    found = _PANIC.search(_readable(output))
    return Symptom(PANIC, found[0], found[1][:_WHY_MAX]) if found else None


def has_booted(*outputs: str, cloud_init: bool) -> bool:
    """Whether a guest has started all its services. cloud-init may install more after the login prompt."""
    end = r"Cloud-init v\. \S+ finished at" if cloud_init else r"(?m)^\S+ login:"
    return any(re.search(end, _readable(output)) for output in outputs)


def _readable(output: str) -> str:
    return _ESCAPE.sub("", _CURSOR_MOVE.sub("\n", output)).strip()


def runs_no_system(registers: str) -> bool:
    """Whether the guest is still in its firmware or boot loader, judged by QEMU's `info registers`.

    A BIOS and its boot loaders run without paging. UEFI runs in 64 bits with its interrupt table below 4 GiB,
    and 64-bit kernels keep theirs at the top of the address space.
    """
    first = registers.partition("CPU#1")[0]  # an operating system need not use the other CPUs
    return bool(re.search(r"^CR0=[0-7]|^IDT= +0{8}[0-9a-f]{8} ", first, re.MULTILINE))


# The CPU time that a guest must spend without printing or reading anything to count as stuck. A slow host
# does not add CPU time. Linux spins after a panic; a guest that only displays a panic's log does not.
SPIN_S = {LOADER: 30.0, PANIC: 1.0}
# An idle boot loader may be counting down to its default entry.
HALT_S = 120.0
# QEMU keeps 4 MiB after its first screenshot, so a guest gets this long to boot without one.
UNSEEN_S = 15.0
# Ubuntu's cloud images panic once by design, when they try to boot without an initramfs.
PANICS_MAX = 3
_TAIL_BYTES = 16 * 1024
_ANSWER_S = 10.0
_URI = "urn:lucos:boot:1"


class Watch:
    """Watches the boot of one guest. Its methods block."""

    def __init__(self, vm: str, settings: HypervisorSettings, *, booting: bool) -> None:
        self.vm = vm
        self._settings = settings
        self.picture = settings.console_dir / f"{vm}.png"
        self.trouble = ""
        self.cause = ErrorKind.NONE
        self.over = self.booted = False
        self.began_s = time.monotonic()
        self._log = settings.console_dir / f"{vm}.log"
        self._offset = self._log_bytes()
        self._booting = booting
        self._panics: list[Symptom] = []
        self._next_panic_by_s = 0.0
        self._seen: object = None
        self._seen_at_s = self._seen_at_cpu_s = 0.0

    def rebooted(self) -> None:
        now_s, self.booted = time.monotonic(), False
        # SeaBIOS resets the machine a second time, and prints nothing before that.
        if printed := self._printed():
            panic = panic_in(printed)
            self._panics = [*self._panics, panic][-PANICS_MAX:] if panic else []
            self._next_panic_by_s = now_s + 3 * (now_s - self.began_s) + PAUSE_STUCK_S
        self.began_s, self._offset, self._booting, self._seen = now_s, self._log_bytes(), True, None

    def poll(self, domains: Domains) -> None:
        domain = domains.find(self.vm)
        self.over = not self.trouble and time.monotonic() > self.began_s + WATCH_S
        if domains.state(self.vm) is not VmState.RUNNING or Processes(self._settings).is_frozen(domain):
            return
        xml = ElementTree.fromstring(domain.XMLDesc())
        noted = xml.findtext(f"metadata/{{{_URI}}}printed", "")
        agent = xml.find("devices/channel/target[@state='connected']")
        if agent is not None or domains.spec_of(self.vm).adopted:
            self._note(domain, noted, "")
            self.trouble, self.over = "", True
            return
        printed = self._printed() or ("" if self._booting else noted)
        self._note(domain, noted, next((each.words for each in symptoms(printed)), ""))
        if not (self.trouble or self._panics or self._looks_stuck(domain, printed)):
            return
        picture = self._shot(domains)
        shown = picture.text() if picture else ""
        spec = domains.spec_of(self.vm)
        self.booted |= has_booted(printed, shown, cloud_init=spec.cloud_init is not None)
        symptom = self._lasting(domain, printed, shown, asks_network=spec.hardware.boots_from_network)
        if len(self._panics) == PANICS_MAX and time.monotonic() < self._next_panic_by_s:
            symptom = self._panics[-1]
        if picture and symptom and str(symptom) != self.trouble:
            with suppress(OSError):
                self.picture.touch(0o600)
                self.picture.write_bytes(picture.png())
        self.cause = ErrorKind.KERNEL_PANIC if symptom and symptom.cause == PANIC else ErrorKind.NONE
        self.trouble = str(symptom or "")
        self.over &= not symptom

    def _looks_stuck(self, domain: Any, printed: str) -> bool:
        """Whether the guest has printed an error, has used much CPU time, or is halted."""
        if any(each.cause != LOADER for each in symptoms(printed)) or domain.info()[4] / 1e9 > UNSEEN_S:
            return True
        registers, late = _registers(domain), time.monotonic() > self.began_s + UNSEEN_S
        return "HLT=0" not in registers and (late or runs_no_system(registers))

    def _lasting(self, domain: Any, printed: str, shown: str, *, asks_network: bool) -> Symptom | None:
        """The symptom of a guest that has made no progress since the previous poll."""
        found = symptoms(printed, shown)
        if asks_network:  # the firmware says so when it has tried all devices
            found = [each for each in found if not each.words.startswith(ASKS_NETWORK)]
        registers = _registers(domain) if found else ""
        found = [each for each in found if each.before_system == runs_no_system(registers)]
        if not found:
            self._seen = None
            return None
        symptom, cpu_s = found[0], domain.info()[4] / 1e9
        # Progress is defined by cause: waiting firmware polls its drives, and Linux keeps logging.
        seen = (printed, shown, domain.blockStats("")[1]) if symptom.cause == LOADER else symptom.cause
        if seen != self._seen:
            self._seen, self._seen_at_s, self._seen_at_cpu_s = seen, time.monotonic(), cpu_s
            return None
        if str(symptom) == self.trouble or symptom.cause not in SPIN_S:
            return symptom
        if "HLT=0" in registers:
            return symptom if cpu_s - self._seen_at_cpu_s >= SPIN_S[symptom.cause] else None
        return symptom if symptom.cause == LOADER and time.monotonic() - self._seen_at_s >= HALT_S else None

    def _note(self, domain: Any, noted: str, words: str) -> None:
        """Store the symptom in the domain's metadata. Unlike the serial log, that moves with the VM."""
        if words != noted:
            element = f"<printed>{escape(words)}</printed>" if words else None
            domain.setMetadata(libvirt().VIR_DOMAIN_METADATA_ELEMENT, element, "boot", _URI)

    def _shot(self, domains: Domains) -> Picture | None:
        try:
            with open_screen(domains, self.vm, self._settings) as line:
                line.settimeout(_ANSWER_S)
                return Screen(line).picture()
        except Refused:
            return None

    def _log_bytes(self) -> int:
        with suppress(OSError):
            return self._log.stat().st_size
        return 0

    def last_output(self) -> str:
        return _readable(self._printed())

    def _printed(self) -> str:
        """The end of the serial output since the watch began."""
        if (size_bytes := self._log_bytes()) < self._offset:
            self._offset = 0  # virtlogd has begun a new file
        with suppress(OSError), self._log.open("rb") as file:
            file.seek(max(self._offset, size_bytes - _TAIL_BYTES))
            return file.read(_TAIL_BYTES).decode("ascii", errors="replace")
        return ""


def _registers(domain: Any) -> str:
    import libvirt_qemu

    flag = libvirt_qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP
    return str(libvirt_qemu.qemuMonitorCommand(domain, "info registers -a", flag))


class Boots:
    """The boot watches of one host. `busy` holds the VMs with an action under way."""

    def __init__(
        self,
        settings: HypervisorSettings,
        call: Call,
        publish: Callable[[DomainChanged], None],
        busy: Container[str],
    ) -> None:
        self._settings, self._call, self._publish, self._busy = settings, call, publish, busy
        self._thread = ThreadPool(1, "hypervisor-boots")
        self._watches: dict[str, tuple[Watch, asyncio.Task[None]]] = {}
        self._prompts: dict[str, asyncio.Task[None]] = {}

    def close(self) -> None:
        for vm, (_, task) in self._watches.items():
            task.cancel()
            self._end_prompt(vm)
        self._thread.shutdown(wait=False, cancel_futures=True)

    def marked(self, reading: Reading) -> Reading:
        """Return the reading with `trouble` set for each stuck guest that has no other."""

        def mark(sample: VmSample) -> VmSample:
            watched = None if sample.trouble else self._watches.get(sample.spec.id)
            return msgspec.structs.replace(sample, trouble=watched[0].trouble) if watched else sample

        return reading._replace(vms=tuple(map(mark, reading.vms)))

    def trouble(self, vm: str) -> str:
        """Why the guest fails to boot, or "" if there is no symptom."""
        return self._watches[vm][0].trouble if vm in self._watches else ""

    def lacks_agent(self, vm: str) -> bool:
        """Whether the guest has finished its boot, and no agent has connected."""
        watched = self._watches.get(vm)
        return watched is not None and watched[0].booted

    def found(self, vms: Iterable[str]) -> None:
        """Watch VMs that were running before the agent started."""
        for vm in vms:
            self.changed(vm, "arrived")

    def changed(self, vm: str, change: str) -> None:
        """Start, reset or end the VM's watch. `change` is `DomainChanged.change`."""
        if vm not in self._watches:
            if change in ("started", "rebooted", "arrived", "resumed"):
                watch = Watch(vm, self._settings, booting=change in ("started", "rebooted"))
                self._watches[vm] = watch, asyncio.create_task(self._keep(watch))
        elif change == "rebooted":
            self._thread.submit(self._watches[vm][0].rebooted)
        elif change in ("stopped", "crashed", "left", "suspended"):
            self._watches.pop(vm)[1].cancel()
        if change in ("started", "rebooted"):
            self._end_prompt(vm)
            self._prompts[vm] = asyncio.create_task(self._answer_prompt(vm))
        elif vm not in self._watches:
            self._end_prompt(vm)

    async def _answer_prompt(self, vm: str) -> None:
        with suppress(LucError):
            await answer_cd_prompt(vm, self._call, Watch(vm, self._settings, booting=True).last_output)

    def _end_prompt(self, vm: str) -> None:
        if task := self._prompts.pop(vm, None):
            task.cancel()

    async def _keep(self, watch: Watch) -> None:
        while not watch.over:
            longest_s = PAUSE_STUCK_S if watch.trouble else PAUSE_MAX_S
            await asyncio.sleep(min(max((time.monotonic() - watch.began_s) / 4, PAUSE_MIN_S), longest_s))
            before = watch.trouble
            try:
                if watch.vm not in self._busy:
                    await self._call(watch.vm, watch.poll, self._thread)
            except UnknownObject:
                break
            except (LucError, OSError):
                continue
            if watch.trouble and watch.trouble != before:
                picture = f"; its screen: {watch.picture}" if watch.picture.exists() else ""
                self._publish(DomainChanged(watch.vm, "stuck", watch.trouble + picture, cause=watch.cause))
            elif before and not watch.trouble:
                self._publish(DomainChanged(watch.vm, "unstuck", f"it has recovered from: {before}"))
        del self._watches[watch.vm]
        self._end_prompt(watch.vm)
