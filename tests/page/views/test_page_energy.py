"""Watts with their source, and a sleeping host."""

import time

import msgspec
from playwright.sync_api import expect
from visitor import button, check

from lucos.actors.ports import Record
from lucos.api.web import Role
from lucos.control.power_states import POWER, HostPower, PowerState
from lucos.model import Node, Resources
from lucos.model.energy import PowerDraw, WattsSource
from lucos.monitoring.energy.accounts import ENERGY, EnergyAccount
from lucos.resources.host.snapshots import PowerMeasured


def test_a_sleeping_host_is_no_fault_and_saves_energy(simulated, visit):
    luc, since_s, draw = simulated.luc, time.time() - 36_000, PowerDraw(240, WattsSource.RAPL)
    account, h2 = (
        EnergyAccount(since_s, (210, 500), 10),
        Node("h2", Resources(), site=luc.platform.hosts[1].site),
    )
    for key, value in {
        POWER.key("h2"): HostPower(h2, PowerState.ASLEEP, since_s, boot="1", off=True),
        ENERGY.key("h1"): account.with_reading(draw, 0.5, 36_000),
        ENERGY.key("h2"): account,
    }.items():
        luc.registry.records[key] = Record(key, msgspec.json.encode(value), 1)
    luc.simulation.transmit("h1", "test", "host", PowerMeasured(draw, {}))
    luc.simulation.nodes["h2"].crash()
    simulated.pass_time(10)

    page = visit(simulated, token=simulated.token("admin", Role.GOVERN))
    expect(page.locator(".host-tile.asleep")).to_contain_text("h2")
    expect(page.get_by_text("All is well")).to_be_visible()
    check(page, "overview-asleep")
    page.get_by_role("link", name="240 W RAPL (CPU and memory only)").click()
    expect(page.get_by_role("row", name="h2 asleep")).to_contain_text("2 kWhmodel (not measured)")
    check(page, "energy")
    page.get_by_role("link", name="h2").click()
    expect(button(page, "Power on")).to_be_visible()
    check(page, "host-asleep")
