"""What the program for Xen reads and writes, and what placement knows of its hosts."""

from __future__ import annotations

import json

import pytest

from lucos.hypervisors.command.meter import Meter
from lucos.hypervisors.command.plain_qemu import Failure
from lucos.hypervisors.command.protocol import Usage
from lucos.hypervisors.xen.formats import configuration, parse_domains, parse_info, usage_of
from lucos.model import Platform, VmSpec
from lucos.model.platform import BARE_METAL
from lucos.model.vm.features import FENCING, lacked_feature

UUID = "11111111-2222-3333-4444-555555555555"
LISTING = f"""Name         ID   Mem VCPUs\tState\tTime(s)   UUID   Reason-Code\tSecurity Label
Domain-0      0  1280     1     r-----      93.1 {UUID}        -                -
luc:shop.db   4   256     2     --p---       7.5 {UUID}        -                -
old mail 2    5   512     1     ---sr-       1.0 {UUID}        1                -
(null)        6    64     1     --psc-       0.2 {UUID}        3                -
(null)        7     0     1     --ps-d       0.2 {UUID}        0                -
"""


def test_a_domain_counts_until_it_is_destroyed_even_without_a_name() -> None:
    found = [(each.id, each.paused, each.halt) for each in parse_domains(LISTING)]
    assert found == [("0", False, ""), ("4", True, ""), ("5", False, "reset"), ("6", True, "panic")]


def test_an_unknown_line_is_not_taken_for_an_absent_domain() -> None:
    with pytest.raises(Failure, match="unknown format"):
        list(parse_domains(LISTING + "luc:shop.web 8 running\n"))


def test_the_capacity_is_that_of_xen_without_dom0() -> None:
    info = parse_info("nr_cpus                : 48\nfree_memory            : 1000\n")
    assert usage_of(info, [*parse_domains(LISTING)]) == {
        "cpus": 48,
        "memory_mib": 1832,
        "free_mib": 1000,
        "others_mib": 576,
        "cpu_times_s": {"shop.db": 7.5},
    }


def test_cpu_time_grows_evenly_between_readings() -> None:
    meter = Meter(Usage(1, 0, 0, cpu_times_s={"shop.db": 10}), 0.0)
    meter.note(Usage(1, 0, 0, cpu_times_s={"shop.db": 18}), 16.0)
    assert [meter.cpu_time_s("shop.db", now_s) for now_s in (16, 18, 32, 99)] == [10, 11, 18, 18]


def test_dom0_runs_no_boot_loader_and_each_disk_has_a_name() -> None:
    vm = {"cpus": 1, "memory_mib": 256, "cards": [], "disks": [{"export": "a", "read_only": False}] * 28}
    text = configuration({"name": "shop.db", "folder": "/run/a", "nbd_socket": "/run/b", "vm": vm})
    settings = {key: json.loads(value) for key, value in (line.split(" = ") for line in text.splitlines())}
    assert ("bootloader" in settings, "grub" in settings["kernel"]) == (False, True)
    assert settings["device_model_args"][-1] == "xen-disk,vdev=xvdab,drive=disk27"


def test_placement_sends_it_no_leased_vm_and_none_from_another_processor() -> None:
    xen = Platform((), "AMD a", "pv-4.20", BARE_METAL, driver="xen", features=())
    qemu, leased = Platform(driver="plain-qemu", features=()), VmSpec("shop.db", "shop", "pv", leased=True)
    assert (lacked_feature(xen, leased), lacked_feature(qemu, leased)) == (FENCING, "")
    assert [xen.lacks("", "xen:pv-4.20", each) for each in ("AMD a", "AMD b")] == ["", "the processor AMD b"]
