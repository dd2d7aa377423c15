"""Clones: VMs that resume from the memory of another one, and then get their own identity."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from functools import partial
from ipaddress import ip_interface
from pathlib import Path
from shlex import join
from uuid import uuid4
from xml.etree import ElementTree

import msgspec

from lucos.actors.ports import RunCommand
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.environments.workflows.fleets.guest_identity import identity_script
from lucos.hypervisors.cloud_init import seed_files
from lucos.hypervisors.common.guest.commands import Commands
from lucos.hypervisors.common.guest.fsfreeze import Freezes
from lucos.hypervisors.common.guest.identity import words_of
from lucos.hypervisors.disk_client import Disks, Volumes
from lucos.hypervisors.libvirt.domains import Call, Domains
from lucos.hypervisors.libvirt.xml.board import with_board
from lucos.hypervisors.libvirt.xml.domain import domain_xml, spec_of_domain, uuid_of_domain
from lucos.hypervisors.libvirt.xml.saved_memory import description, next_generation_id, redescribe
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.ssh_host_keys import host_key
from lucos.model import Interface, VmSpec
from lucos.storage import protocol

_IDENTITY_S = 300.0
# The parts of the domain XML that identify one VM. The rest must stay as QEMU saved it.
_OWN = (
    *("name", "metadata", "sysinfo"),
    *(f"devices/{each}" for each in ("serial/log", "interface/mac", "interface/target")),
)
# Without RNDRESEEDCRNG Linux uses a seed up to a minute later. Debian's cloud kernel has no vmgenid driver.
# Error 61 comes from a generator that is not ready yet, and so uses the seed at once.
_RESEED = """\
set -e
echo {seed} >/dev/urandom
if [ -x /bin/luc-reseed ]; then luc-reseed
elif [ -x /usr/bin/perl ]; then perl -e 'ioctl(STDIN, 0x5207, 0) or $! == 61 or die "reseeding: $!"'
else python3 -c 'import fcntl; fcntl.ioctl(0, 0x5207)'; fi </dev/urandom
echo {boot} >/run/luc-boot-id
mount --bind /run/luc-boot-id /proc/sys/kernel/random/boot_id
"""
# The files come first: networkd would bring the old address back when the link goes up.
_NIC = """\
for file in /etc/netplan/* /etc/network/interfaces.d/* /run/systemd/network/*; do
[ ! -f "$file" ] || sed -i '{replacements}' "$file"
done
[ ! -e /run/systemd/netif/state ] || systemctl try-restart systemd-networkd
for card in /sys/class/net/*/address; do
read -r mac <$card; [ "$mac" = {old_mac} ] || continue
card=${{card%/*}}; card=${{card##*/}}
ip link set $card down address {mac}
ip address flush dev $card
for address in {addresses}; do ip address add $address dev $card; done
ip link set $card up
[ -z "{gateway}" ] || ip route replace default via {gateway}
done
"""
_HOOK = "set -- {}\n[ ! -e /etc/luc-cloned ] || . /etc/luc-cloned\n"


async def clone(
    spec: VmSpec,
    image: str,
    volumes: Volumes,
    settings: HypervisorSettings,
    call: Call,
    disks: Disks,
    commands: Commands,
    freezes: Freezes,
) -> None:
    """Start `spec` from a checkpoint with memory. Kill the clone if it cannot get its own identity."""
    vm = spec.id
    with disks.promise(spec, volumes) as chosen:
        template = await call(vm, partial(_resume, spec, image, chosen, settings, disks))
    try:
        # This also waits for the guest's agent, which may miss the first request.
        await freezes.restored(vm)
        order = RunCommand(0, vm, clone_script(template, spec), for_s=_IDENTITY_S)
        ran = await commands.run(order)
        if ran.code != 0:
            text = ran.err_tail or (f"exit code {ran.code}" if ran.code else "the script timed out")
            raise OperationFailed(f"{vm}: its identity cannot be set: {text}")
    except BaseException:
        with suppress(LucError):
            await call(vm, lambda d: d.kill(vm))
        raise


def _resume(
    spec: VmSpec, image: str, volumes: Volumes, settings: HypervisorSettings, disks: Disks, domains: Domains
) -> VmSpec:
    """Restore the checkpoint as the new VM. Return the spec of the VM that it was taken from."""
    domains.check_new(spec.id)
    memory, disk = settings.saved_dir / f"{spec.id}.partial", volumes[spec.id].disk
    try:
        disks.ask(protocol.RecallShared(image, str(memory)))
        xml = description(memory)
        template = spec_of_domain(xml)
        assert template is not None
        if template.hardware.tpm:
            raise Refused(f"the image {spec.image} asks for a TPM, which a clone cannot have")
        _, spec = disks.equip(volumes, spec, image, seed_files(spec))
        machine = {field: getattr(template, field) for field in ("cpu_model", "machine", "hardware")}
        machine["generation_id"] = next_generation_id(template, spec) or msgspec.UNSET
        spec = msgspec.structs.replace(spec, **machine)
        try:
            redescribe(memory, clone_xml(xml, spec, disk, settings.console_dir / f"{spec.id}.log"))
            domains.restore(memory)
        except BaseException:
            disks.follow(disk, "stopped", spec)
            raise
    finally:
        memory.unlink(missing_ok=True)
    return template


def clone_xml(saved: str, spec: VmSpec, uuid: str, console_log: Path) -> str:
    """Rewrite the XML of a saved domain for another VM with the same devices."""
    domain = ElementTree.fromstring(saved.replace(uuid_of_domain(saved), uuid))
    own = ElementTree.fromstring(domain_xml(spec, uuid, "kvm", console_log, Path()))
    for path in _OWN:
        for old, new in zip(domain.findall(path), own.findall(path), strict=True):
            old.text, old.attrib, old[:] = new.text, new.attrib, new
    for log in domain.iterfind("devices/console/log"):
        log.set("file", str(console_log))
    return with_board(ElementTree.tostring(domain, encoding="unicode"), spec.uuid, spec.generation_id or "")


def clone_script(template: VmSpec, spec: VmSpec) -> str:
    seed = spec.cloud_init.host_seed if spec.cloud_init else ""
    return (
        _RESEED.format(seed=secrets.token_hex(32), boot=uuid4())
        + f"date -s @{time.time():.0f} >/dev/null || :\n"  # the clock stood still since the checkpoint
        + identity_script(spec, seed and host_key(seed, spec.instance_id).private, uuid4().hex)
        + (_nic(template.interface, spec.interface) if template.interface and spec.interface else "")
        + _HOOK.format(join(words_of(spec)))
    )


def _nic(old: Interface, new: Interface) -> str:
    pairs = zip((old.card_mac, *old.addresses), (new.card_mac, *new.addresses), strict=True)
    return _NIC.format(
        old_mac=old.card_mac,
        mac=new.card_mac,
        addresses=join(new.addresses),
        gateway=new.gateway and ip_interface(new.gateway).ip,
        replacements=";".join(f"s,{before},{after}," for before, after in pairs),
    )
