"""What a host offers to guests, from libvirt's capabilities XML and the processor's flags."""

from __future__ import annotations

from hashlib import blake2b
from xml.etree import ElementTree

from lucos.errors import InputError
from lucos.images.service.qemu_user import QemuUser
from lucos.model import Platform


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


def platform(domain_capabilities: str, accel: str) -> Platform:
    """The CPU models and the machine type that this host offers to guests with this acceleration."""
    found = ElementTree.fromstring(domain_capabilities)
    models = (model.text or "" for model in found.iterfind("cpu/mode[@name='custom']/model[@usable='yes']"))
    own = found.find("cpu/mode[@name='host-model']")
    kind = "" if own is None else own.findtext("model", "")
    features = (
        [] if own is None else sorted(f"{f.get('policy')} {f.get('name')}" for f in own.iter("feature"))
    )
    return Platform(
        # Newer versions of libvirt name each model by its versions too, as `EPYC-v2`.
        cpu_models=tuple(sorted(model for model in models if "-v" not in model)),
        processor=f"{kind} {blake2b(' '.join(features).encode(), digest_size=4).hexdigest()}" if kind else "",
        machine=found.findtext("machine", ""),
        accel=accel,
    )
