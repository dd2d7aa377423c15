"""The dialogs that change a VM show the plan first."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from playwright.sync_api import expect
from visitor import button, check, done, fill, follow, go, more, outcome

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.common.errors import Refused
from lucos.control.queries.description import Describe, Description
from lucos.model.ve.backup import Schedule
from lucos.model.ve.edits import Edits
from lucos.model.vefile import VeFile
from support.command_lines import accepted

FILE = '[ve]\nname = "wiki"\nimage = "mini"\n[[vm]]\nname = "wiki"  # ours\n[network]\n'
SETTINGS = "#/vms/wiki.wiki?tab=settings"
MARKUP = '<img src=x onerror="alert(1)">'


@pytest.fixture
def call(simulated):
    simulated.root.call(requests.Run(file=VeFile(FILE)))
    return lambda request: simulated.root.call(request, answer_timeout_s=None)


def test_a_short_menu_leads_to_all_views_and_old_addresses_work(simulated, call, visit):
    page = visit(simulated, "#/vms/wiki.wiki?tab=snapshots")
    expect(button(page, "Take a checkpoint")).to_be_visible()
    expect(page.locator(".page h1")).to_have_text("wiki")
    menu = page.get_by_role("navigation", name="Views", exact=True)
    expect(menu.get_by_role("link")).to_have_count(8)
    menu.get_by_role("link", name="VMs").click()
    follow(page, "VEs")
    expect(page.get_by_role("table", name="VEs")).to_contain_text("wiki")
    expect(menu.locator("[aria-current]")).to_contain_text("VMs")
    check(page, "menu")

    readable = (
        "async (text) => (await import(new URL('kit.js', document.querySelector('[type=module]').src)))"
    )
    message = "memory_mib of a.a: 96 -> 2048; a.a2 has 10.10.1.1 and the image a.a; luc rm a.a"
    assert page.evaluate(f"{readable}.readable(text)", message) == (
        "Memory of a: 96 MiB → 2 GiB; a.a2 has 10.10.1.1 and the image a.a; luc rm a.a"
    )


def test_only_the_plan_that_was_shown_is_applied(simulated, call, visit):
    page = visit(simulated, SETTINGS)
    dialog = page.get_by_role("dialog")
    button(page, "Resize").click()
    button(dialog, "Plan").click()
    expect(button(dialog, "Apply")).to_be_disabled()
    dialog.get_by_label("Memory in GiB").fill("0.25")
    dialog.get_by_label("Boot disk in GiB").fill("5")
    button(dialog, "Plan").click()
    expect(dialog.get_by_role("row", name="96 MiB 256 MiB")).to_contain_text("needs a reboot")
    expect(dialog.get_by_role("row", name="Boot disk")).to_contain_text("cannot be undone")
    expect(dialog.locator("code")).to_have_text("luc set wiki.wiki --memory 256m --disk 5g")
    check(page, "vm-resize")

    call(requests.Edit("wiki", Edits(cpu=2)))
    button(dialog, "Apply").click()
    expect(dialog.get_by_role("alert")).to_contain_text("has changed")
    assert call(requests.GetSettings("wiki")).vms[0].disk_gib == 0
    button(dialog, "Plan").click()
    button(dialog, "Apply").click()
    pending = page.get_by_role("table", name="Pending changes")
    expect(pending).to_contain_text("Memory")
    check(page, "vm-pending")
    done(page, "Reboot to apply")
    expect(pending).to_be_hidden()
    spec = call(requests.Info("wiki.wiki")).spec
    assert (spec.cpu, spec.memory_mib, spec.disk_gib) == (2, 256, 5)
    assert "# ours" in call(requests.Info("wiki")).file


@pytest.mark.slow
def test_each_setting_is_made_and_taken_back(simulated, call, visit, tmp_path):
    call(requests.AddTarget("nas", str(tmp_path)))
    before = call(requests.GetSettings("wiki"))
    page = visit(simulated, SETTINGS)
    done(page, "Add a disk", fields={"Name": "data", "Size in GiB": "1"})
    done(page, "Enlarge", fields={"Size in GiB": "2"})
    done(page, "Publish a port", fields={"Port": "5300", "Port in the guest": "53", "Protocol": "udp"})
    done(page, "Edit firewall", fields={"Rules": "udp/53\ntcp/22 from 192.0.2.0/24"})
    done(page, "Restart policy", fields={"Restart a VM": "on-failure"})
    done(
        page,
        "Backup schedule",
        fields={"Every": "6h", "Weekdays": "Mon,Thu", "Time zone": "Europe/Paris", "Target": "nas"},
    )
    done(page, "Edit notes", fields={"Notes": MARKUP})
    done(page, "Protect")
    (vm,) = (found := call(requests.GetSettings("wiki"))).vms
    assert (vm.disks[0].size_gib, vm.ports[0].at, len(vm.allow), found.restart) == (2, 53, 2, "on-failure")
    assert found.backup == Schedule(
        keep_daily=7, keep_weekly=4, target="nas", every="6 h", at="Mon,Thu 00:00 Europe/Paris"
    )
    expect(page.locator(".facts").get_by_text(MARKUP)).to_be_visible()
    check(page, "vm-settings")
    with pytest.raises(AssertionError, match="protected"):
        done(more(page), "Delete", confirm="wiki")
    page.keyboard.press("Escape")

    for label in ("Unprotect", "Detach", "Unpublish"):
        done(page, label)
    done(page, "Edit firewall", fields={"Block all that no rule allows": False})
    done(page, "Backup schedule", fields={"Back up on a schedule": False})
    done(page, "Edit notes", fields={"Notes": ""})
    after = call(requests.GetSettings("wiki"))
    assert (after.vms, after.backup) == (before.vms, None)


@pytest.mark.slow
def test_devices_cores_and_huge_pages(simulated, call, visit):
    for host in simulated.luc.names:
        simulated.luc.fleet.host(host).counted = {
            "device:a100": 2,
            "cores": 4,
            "threads": 4,
            "huge-pages:2M": 512,
        }
    simulated.pass_time(10)
    page = visit(simulated, "#/new")
    page.get_by_text("Devices, cores and huge pages").click()
    fields = {"Name": "train", "Memory in GiB": "0.25", "Devices": "a100=two", "Huge pages": "2M"}
    for label, value in (fields | {"NUMA nodes": "1", "Dedicated cores": True}).items():
        fill(page.get_by_label(label, exact=True), value)
    button(page, "Open as VE file").click()
    expect(page.locator("form").get_by_role("alert")).to_contain_text("write a100=2")
    page.get_by_label("Devices", exact=True).fill("a100=2")
    check(page, "new-vm-devices")
    command = accepted(page.locator("form .command code").inner_text())
    assert "--device a100=2 --dedicated-cores --huge-pages 2M --numa-nodes 1" in command
    button(page, "Open as VE file").click()
    text = page.get_by_role("textbox", name="VE file").input_value()
    call(requests.Run(file=VeFile(re.sub("image = .*", 'image = "mini"', text))))  # nothing is downloaded

    go(page, "#/vms/train.train")
    expect(page.locator(".facts").first).to_contain_text("a100Dedicated coresyesHuge pages2 MiBNUMA nodes1")
    check(page, "vm-devices")
    go(page, "#/vms/train.train?tab=settings")
    assert done(page, "Resize", fields={"Devices": "a100"}) == "luc set train.train --device a100=1"
    expect(page.locator(".facts").first).to_contain_text("Devices1")
    check(page, "vm-settings-devices")
    off = {"Devices": "", "Huge pages": "", "NUMA nodes": "", "Dedicated cores": False}
    assert done(page, "Resize", fields=off).endswith(
        "train --device a100=0 --no-dedicated-cores --huge-pages off --numa-nodes 0"
    )
    (vm,) = call(requests.GetSettings("train")).vms
    assert not any((vm.devices, vm.dedicated_cores, vm.huge_pages, vm.numa_nodes))


@pytest.mark.slow
def test_clone_and_rename(simulated, call, visit):
    page = visit(simulated, "#/ves/wiki")
    assert done(more(page), "Clone") == "luc clone wiki wiki-copy"
    outcome(page)
    expect(page.locator(".page h1")).to_contain_text("wiki-copy")
    done(more(page), "Rename", fields={"New name": "staging"})
    expect(page.locator(".page h1")).to_have_text("staging")
    assert [row.id for row in call(requests.Ps())] == ["staging.staging", "wiki.wiki"]


@pytest.mark.slow
def test_viewers_and_owners_get_only_their_part(simulated, call, visit):
    call(requests.Launch("mini", "secret"))
    call(requests.Delete("secret"))
    page = visit(simulated, role="look")
    for address, there in ((SETTINGS, "Boot disk"), ("#/storage?tab=trash", "secret"), ("#/lans", "LANs")):
        go(page, address)
        expect(page.get_by_role("main")).to_contain_text(there)
        expect(page.locator("main button:not(.command *)")).to_have_count(0)
    page.close()

    page = visit(simulated, "#/storage?tab=trash", role="operate")
    expect(page.get_by_text("None.")).to_have_count(2)
    owner = page.get_by_title("Your account").inner_text()
    call(requests.Give("wiki", owner, inherit=True))
    call(requests.SetQuota(owner, cpus=2, memory_mib=1024, disk_gib=10, lans=("office",)))
    go(page, SETTINGS)
    done(page, "Resize", fields={"CPUs": "2"})
    button(page, "Add a NIC").click()
    expect(page.get_by_label("LAN", exact=True)).to_have_value("office")
    expect(page.get_by_label("Filter its packets")).to_have_count(0)
    page.keyboard.press("Escape")
    done(more(page), "Delete", confirm="wiki")
    go(page, "#/storage?tab=trash")
    done(page.get_by_role("table", name="Deleted VMs"), "Restore")
    assert [row.owner for row in call(requests.Ps())] == [owner]


@pytest.mark.slow
def test_a_host_reboots_without_downtime_unless_asked(simulated, visit, monkeypatch):
    """Only the dialog: a stand-in answers for the host."""

    async def restart(_context, request):
        if not request.downtime:
            raise Refused(f"the registry needs {request.node}")
        return "is back"

    async def describing(to, question, timeout_s, ask=simulated.ask):
        return Description(0, {}) if isinstance(question(0), Describe) else await ask(to, question, timeout_s)

    monkeypatch.setattr(simulated, "ask", describing)
    monkeypatch.setitem(TABLE, requests.RestartHost, replace(TABLE[requests.RestartHost], handler=restart))
    page = visit(simulated, "#/hosts/h2")
    with pytest.raises(AssertionError, match="needs h2"):
        done(page, "Reboot")
    page.keyboard.press("Escape")
    assert done(page, "Reboot", fields={"Accept downtime": True}) == "luc host reboot h2 --downtime"
    expect(page.locator(".task")).to_contain_text("h2: is back")
