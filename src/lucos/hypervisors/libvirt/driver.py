"""The driver `libvirt`, as `lucos.hypervisors.adapters.Driver` describes it."""

from __future__ import annotations

import platform
import re
import shutil
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from uuid import uuid4

from lucos.api.answers import Finding, Status
from lucos.api.findings import Check, error, ok, warning
from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing
from lucos.disks.guest.nvram import places
from lucos.hypervisors.common.kvm_checks import check_kvm
from lucos.hypervisors.common.kvm_probe import QEMU
from lucos.hypervisors.libvirt.adapter import LibvirtHypervisor
from lucos.hypervisors.libvirt.apparmor import has_guest_rules
from lucos.hypervisors.libvirt.connection import LIBVIRT_MIN, dotted, libvirt
from lucos.hypervisors.libvirt.xml.domain import METADATA_URI, spec_of_metadata
from lucos.hypervisors.settings import HypervisorSettings
from lucos.images.uefi import FIRMWARE_FILES, lacks_2023_cas

# Earlier versions corrupt the memory of guests that write during a live migration.
QEMU_MIN = 8
PACKAGES = "qemu-system-x86 qemu-utils qemu-block-extra libvirt-daemon-system"
_MIRROR = re.compile(r"^(?:deb|URIs:)\s+(?:\[.*?\]\s+)?(\S+/debian)/?(?:\s|$)", re.MULTILINE)
# libvirt keeps a log per domain name, so all test domains share one name.
_NAME = "luc-doctor"
_DOMAIN = """<domain type='qemu'>
  <name>{name}</name><uuid>{uuid}</uuid><memory unit='MiB'>16</memory>
  <os><type arch='x86_64'>hvm</type></os>
  <devices><controller type='usb' model='none'/><memballoon model='none'/></devices>
</domain>"""

open_hypervisor = LibvirtHypervisor


def checks(settings: HypervisorSettings) -> Mapping[str, Check]:
    return {
        "libvirt": partial(check_libvirt, settings.uri),
        "qemu": check_qemu,
        "firmware": check_firmware,
        "kvm": partial(check_kvm, settings.accel, settings.state_dir),
        "start": partial(check_domain, settings.uri),
    }


def require(settings: HypervisorSettings) -> None:
    if shutil.which(QEMU) is None:
        raise EnvironmentMissing("QEMU is not installed", hint=f"apt install {PACKAGES}")
    for finding in check_libvirt(settings.uri):
        if finding.status is Status.ERROR:
            raise EnvironmentMissing(f"libvirt {finding.text}", hint=finding.fix)


def running(settings: HypervisorSettings) -> dict[str, str]:
    module = libvirt()
    names = []
    with closing(module.open(settings.uri)) as connection:
        for domain in connection.listAllDomains(module.VIR_CONNECT_LIST_DOMAINS_ACTIVE):
            with suppress(module.libvirtError):  # not a VM of the cluster
                domain.metadata(module.VIR_DOMAIN_METADATA_ELEMENT, METADATA_URI)
                names.append(str(domain.name()))
    return {name: f"virsh destroy {name}" for name in names}


def vms_without_2023_cas(settings: HypervisorSettings) -> list[str]:
    """The VMs that run here with older secure boot keys. `check_libvirt` reports an unreachable libvirt."""
    module = libvirt()
    vms = []
    with suppress(module.libvirtError), closing(module.open(settings.uri)) as connection:
        for domain in connection.listAllDomains(module.VIR_CONNECT_LIST_DOMAINS_ACTIVE):
            variables = settings.seen_from_here(str(places(domain.UUIDString())["secure-boot"]))
            with suppress(FileNotFoundError, module.libvirtError):  # no secure boot, or not the cluster's
                if lacks_2023_cas(variables.read_bytes()):
                    spec = spec_of_metadata(domain.metadata(module.VIR_DOMAIN_METADATA_ELEMENT, METADATA_URI))
                    if spec.hardware.firmware == "secure-boot":  # the file outlives a change of firmware
                        vms.append(spec.id)
    return sorted(vms)


def check_libvirt(uri: str) -> list[Finding]:
    module = libvirt()
    try:
        connection = module.open(uri)
    except module.libvirtError as failure:
        return [error(f"does not answer: {failure}", "systemctl start libvirtd")]
    with closing(connection):
        version = connection.getLibVersion()
    if version < LIBVIRT_MIN * 1_000_000:
        text = f"libvirt {dotted(version)} is too old; version {LIBVIRT_MIN} or later is needed"
        return [error(text, "apt install libvirt-daemon-system")]
    return [ok(f"libvirt {dotted(version)}")]


def check_qemu() -> list[Finding]:
    try:
        output = run_program(QEMU, "--version", check=False).stdout
    except EnvironmentMissing:
        return [error(f"{QEMU} is absent", f"apt install {PACKAGES}")]
    sources = [*Path("/etc/apt").glob("sources.list"), *Path("/etc/apt/sources.list.d").glob("*")]
    text = "\n".join(source.read_text(errors="replace") for source in sources)
    return judge_qemu(output, platform.freedesktop_os_release().get("VERSION_CODENAME", ""), text)


def check_firmware() -> list[Finding]:
    absent = [str(file) for files in FIRMWARE_FILES.values() for file in files if not file.exists()]
    absent += [program for program in ("swtpm", "swtpm_setup") if not shutil.which(program)]
    if absent:
        text = f"VMs with UEFI or a TPM need {absent[0]}, which is absent"
        return [warning(text, "apt install ovmf swtpm swtpm-tools")]
    return [ok("UEFI, secure boot and TPM")]


def judge_qemu(output: str, codename: str, sources: str) -> list[Finding]:
    """`output` is the output of `qemu --version`, `codename` Debian's release, `sources` apt's lists."""
    found = re.search(r"version (\d+)\.(\d+)", output)
    if found is None:
        return [warning(f"QEMU does not say its version: {output[:80]!r}", f"{QEMU} --version")]
    if int(found[1]) < QEMU_MIN:
        fix = backports(sources) if codename == "bookworm" else f"apt install {PACKAGES}"
        return [error(f"QEMU {found[1]}.{found[2]} corrupts guests that write while they migrate", fix)]
    return [ok(f"QEMU {found[1]}.{found[2]}")]


def backports(sources: str) -> str:
    """The command that installs newer packages on Debian 12, from the mirror that apt uses."""
    mirror = _MIRROR.search(sources)
    suite = f"deb {mirror[1] if mirror else 'MIRROR'} bookworm-backports main"
    return (
        f"echo '{suite}' >/etc/apt/sources.list.d/backports.list && apt update && "
        f"apt install -t bookworm-backports {PACKAGES}"
    )


def check_domain(uri: str) -> list[Finding]:
    """Have libvirt start an empty machine, paused. That needs virtlogd, control groups and AppArmor."""
    if not has_guest_rules():
        fix = "apt install --reinstall the package of LUC OS; without the package: luc cluster create"
        return [error("AppArmor's profile for guests does not let them open their disks", fix)]
    module = libvirt()
    try:
        connection = module.open(uri)
    except module.libvirtError:
        return []  # `check_libvirt` reports this
    xml = _DOMAIN.format(name=_NAME, uuid=uuid4())
    with closing(connection):
        try:
            flags = module.VIR_DOMAIN_START_PAUSED | module.VIR_DOMAIN_START_AUTODESTROY
            connection.createXML(xml, flags).destroy()
        except module.libvirtError as failure:
            if "already" in str(failure) and _NAME in str(failure):
                return [ok("another luc doctor is running this check")]
            output = " ".join(str(failure).split())
            return [error(f"libvirt cannot start a VM: {output}", "journalctl -u libvirtd -u virtlogd")]
    return [ok("libvirt starts a VM")]
