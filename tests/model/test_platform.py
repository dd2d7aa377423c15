"""What guests are shown of a processor and a board, so that they can run on all hosts."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from lucos.hypervisors.libvirt.capabilities import platform
from lucos.model import Platform, shared
from lucos.model.platform import MITIGATION_FLAGS

ROME = Platform(("EPYC", "EPYC-Rome", "Nehalem", "Westmere"), "EPYC-Rome a1", "pc-i440fx-10.0", "kvm")
MILAN = Platform(("EPYC", "EPYC-Milan", "EPYC-Rome", "Westmere"), "EPYC-Milan b2", "pc-i440fx-9.2", "kvm")
XEON = Platform(("Haswell-noTSX-IBRS", "Nehalem", "Westmere"), "Haswell c3", "pc-i440fx-10.0", "kvm")
SLOW = Platform(("Nehalem", "qemu64"), "EPYC d4", "pc-i440fx-7.2", "tcg")


@pytest.mark.parametrize(
    ("here", "others", "found"),
    [
        (ROME, (), ("EPYC-Rome", "pc-i440fx-10.0")),
        (ROME, (MILAN,), ("EPYC-Rome", "pc-i440fx-9.2")),
        (MILAN, (ROME, XEON), ("EPYC-Rome", "pc-i440fx-9.2")),
        (XEON, (ROME, MILAN), ("Haswell-noTSX-IBRS", "pc-i440fx-9.2")),
        (ROME, (SLOW,), ("EPYC-Rome", "pc-i440fx-10.0")),  # nothing moves between them
        (SLOW, (ROME, MILAN), ("Nehalem", "pc-i440fx-7.2")),
    ],
)
def test_what_all_hosts_have(here: Platform, others: tuple[Platform, ...], found: tuple[str, str]) -> None:
    assert shared(here, others) == found


def test_what_a_host_lacks() -> None:
    assert ROME.lacks("EPYC-Rome", "pc-i440fx-10.0") == ""
    assert XEON.lacks("EPYC-Rome", "") == "the CPU model EPYC-Rome"
    assert MILAN.lacks("EPYC-Rome", "pc-i440fx-10.0") == "the machine type pc-i440fx-10.0"
    assert ROME.lacks("", "") == ""
    assert ROME.lacks("host", "", MILAN.processor) == "the processor EPYC-Milan b2"
    assert ROME.lacks("host", "", ROME.processor) == ROME.lacks("host", "") == ""
    assert Platform().lacks("EPYC-Rome", "pc-i440fx-10.0") == ""  # an agent that does not tell


def test_memory_stays_with_its_vendor_under_kvm() -> None:
    assert XEON.lacks("Westmere", "", vendor=ROME.vendor) == "a processor from AMD"
    assert ROME.lacks("Westmere", "", vendor=XEON.vendor) == "a processor from Intel"
    assert MILAN.lacks("Westmere", "", vendor=ROME.vendor) == SLOW.lacks("Nehalem", "", vendor="Intel") == ""


def libvirts_models() -> dict[str, tuple[str, set[str]]]:
    """The vendor and the features of each x86 model that the installed libvirt knows."""
    files = Path("/usr/share/libvirt/cpu_map").glob("x86_*.xml")
    models = {m.get("name"): m for file in files for m in ElementTree.parse(file).iterfind("model")}

    def described(name: str) -> tuple[str, set[str]]:
        model = models[name]
        base, vendor = model.find("model"), model.find("vendor")
        maker, features = ("", set()) if base is None else described(base.get("name"))
        features |= {feature.get("name") for feature in model.iterfind("feature")}
        features -= {f.get("name") for f in model.iterfind("feature[@removed]") if base is not None}
        return maker if vendor is None else vendor.get("name"), features

    return {name: described(name) for name in models}


def host_with(processor: str, models: dict[str, tuple[str, set[str]]]) -> Platform:
    """A host that can show every model whose features its processor has."""
    usable = (name for name, (_, features) in models.items() if features <= models[processor][1])
    custom = "".join(f"<model usable='yes'>{name}</model>" for name in usable)
    modes = f"<mode name='host-model'><model>{processor}</model></mode><mode name='custom'>{custom}</mode>"
    return platform(f"<caps><machine>pc-i440fx-10.0</machine><cpu>{modes}</cpu></caps>", "kvm")


def test_every_processor_that_libvirt_knows_has_its_vendor_and_servers_a_model_of_theirs() -> None:
    models = libvirts_models()
    hosts = {name: host_with(name, models) for name, (vendor, _) in models.items() if vendor}
    assert {name: host.vendor for name, host in hosts.items()} == {name: models[name][0] for name in hosts}
    for name in {
        "EPYC-Milan",
        "EPYC-Rome-v4",
        "Icelake-Server-v6",
        "Icelake-Server-noTSX",
        "Haswell-noTSX-IBRS",
    } & {*hosts}:
        foreign = [host for host in hosts.values() if host.vendor != hosts[name].vendor]
        assert shared(hosts[name], foreign)[0] == name


def test_a_host_offers_the_flags_of_its_model_and_of_its_microcode() -> None:
    libvirt = pytest.importorskip("libvirt")
    with closing(libvirt.open("test:///default")) as connection:

        def host(model: str, features: str = "") -> Platform:
            caps = f"<c><cpu><mode name='host-model'><model>{model}</model>{features}</mode></cpu></c>"
            expand = libvirt.VIR_CONNECT_BASELINE_CPU_EXPAND_FEATURES
            return platform(caps, "kvm", lambda cpu: connection.baselineCPU([cpu], expand))

        features = "<feature policy='require' name='md-clear'/><feature policy='disable' name='pcid'/>"
        assert host("Haswell-noTSX-IBRS", features).cpu_flags == ("spec-ctrl", "md-clear")
        for model, (vendor, flags) in libvirts_models().items():
            assert {*host(model).cpu_flags} == flags & {*MITIGATION_FLAGS.get(vendor, ())}, model


def test_only_hosts_of_the_same_vendor_limit_the_flags() -> None:
    patched = replace(XEON, cpu_flags=("ssbd", "md-clear"))
    assert shared(patched, [replace(ROME, cpu_flags=("ibpb",))])[0] == "Haswell-noTSX-IBRS,+md-clear,+ssbd"
    assert shared(patched, [XEON])[0] == "Haswell-noTSX-IBRS"
    assert XEON.lacks("Westmere,+ssbd", "") == "the CPU flag ssbd"
