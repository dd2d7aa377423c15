"""What a host offers to guests, from libvirt's capabilities XML and the processor's flags."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from xml.etree import ElementTree

from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.disks.service.qemu_user import QemuUser
from lucos.model import Platform
from lucos.model.platform import MITIGATION_FLAGS


def qemu_user(capabilities: str) -> QemuUser:
    """The user that QEMU runs as. libvirt makes it the owner of the files that guests use."""
    for model in ElementTree.fromstring(capabilities).iterfind("host/secmodel"):
        if model.findtext("model") == "dac":
            uid, _, gid = model.findtext("baselabel", "").partition(":")
            if uid.lstrip("+").isdecimal() and gid.lstrip("+").isdecimal():
                return QemuUser(int(uid), int(gid))
    raise InputError(
        "libvirt does not say as which user it runs QEMU",
        hint="[hypervisor] uri has to name the system's libvirt",
    )


def offers_cores(cpuinfo: str) -> bool:
    """Whether guests of KVM can have sockets with several cores, by the text of /proc/cpuinfo.

    On AMD, QEMU 10 asks for the flag cmp_legacy for them. A host that is itself a VM with one core a socket
    lacks it. Its guests would boot, and libvirt would refuse to move or resume them.
    """
    words = cpuinfo.partition("\n\n")[0].split()
    return "AuthenticAMD" not in words or "cmp_legacy" in words


def platform(domain_capabilities: str, accel: str, expand: Callable[[str], str] = str) -> Platform:
    """The CPU models, flags and machine type that this host offers to guests with this acceleration.

    The capabilities list only how the processor differs from its model. `expand` adds the model's features
    to a <cpu> element.
    """
    found = ElementTree.fromstring(domain_capabilities)
    models = (model.text or "" for model in found.iterfind("cpu/mode[@name='custom']/model[@usable='yes']"))
    own = found.find("cpu/mode[@name='host-model']")
    kind = "" if own is None else own.findtext("model", "")
    features = (
        [] if own is None else sorted(f"{f.get('policy')} {f.get('name')}" for f in own.iter("feature"))
    )
    host = Platform(
        cpu_models=tuple(sorted(models)),
        processor=f"{kind} {blake2b(' '.join(features).encode(), digest_size=4).hexdigest()}" if kind else "",
        machine=found.findtext("machine", ""),
        accel=accel,
    )
    if own is None or not kind:
        return replace(host, cpu_flags=())
    base = ElementTree.fromstring(expand(f"<cpu><arch>x86_64</arch><model>{kind}</model></cpu>"))
    policies = {f.get("name"): f.get("policy") for cpu in (base, own) for f in cpu.iter("feature")}
    flags = MITIGATION_FLAGS.get(host.vendor, ())
    return replace(host, cpu_flags=tuple(flag for flag in flags if policies.get(flag) == "require"))
