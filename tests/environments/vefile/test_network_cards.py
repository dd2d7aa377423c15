"""How many cards a VM may have, gateways outside the subnet, and booting from the network."""

from __future__ import annotations

import pytest

from lucos.common.errors import InputError
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_ve

VE = '[ve]\nname = "edge"\n[[vm]]\nname = "a"\n'
ON_LAN = f'{VE}image = "debian"\nlan = "office"\n'


def test_all_nics_count() -> None:
    nine = ON_LAN + "[[vm.card]]\n" * 9
    assert len(parse_ve(nine).vms[0].links) == 10
    with pytest.raises(InputError, match=r"edge\.a has 11 NICs, and a VM may have 10"):
        parse_ve(f"{nine}[network]")


def test_only_a_single_address_has_its_gateway_elsewhere() -> None:
    text = ON_LAN + 'address = "192.0.2.8/{}"\ngateway = "{}"'
    assert not parse_ve(text.format(24, "192.0.2.1")).vms[0].links[0].gateway_is_outside
    assert parse_ve(text.format(32, "203.0.113.1")).vms[0].links[0].gateway_is_outside
    for length, gateway in ((24, "203.0.113.1"), (32, "192.0.2.8"), (32, "0.0.0.0"), (32, "router")):
        with pytest.raises(InputError, match=gateway):
            parse_ve(text.format(length, gateway))


def test_a_vm_that_boots_from_the_network_needs_no_image() -> None:
    text, reading = f'{VE}network_boot = "last"\ndisk_gib = 8\n', ReadOptions()
    ve = parse_ve(f'{text}lan = "office"', reading=reading)
    assert (ve.vms[0].hardware.boots_from_network, reading.warnings) == (True, [])
    parse_ve(f"{text}[network]", reading=reading)
    assert "network_boot of a has no effect" in reading.warnings[0]
    with pytest.raises(InputError, match="lacks image"):
        parse_ve(text.replace("last", "never"))
