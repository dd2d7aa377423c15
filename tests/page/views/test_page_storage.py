"""Capacity, backup targets and schedules, and the ways back from a deletion."""

from __future__ import annotations

from pathlib import Path

import pytest
from belongings import own_name
from page_lab import PageLab
from playwright.sync_api import expect
from visitor import Visitor, check, done, follow, go, outcome

from lucos.api import requests
from lucos.model.ve.backup import Schedule
from lucos.model.vefile import VeFile

pytestmark = pytest.mark.slow


def test_a_deleted_vm_returns_from_a_backup(lab: PageLab, visit: Visitor, tmp_path: Path) -> None:
    page = visit(lab, "#/storage")
    expect(page.get_by_role("row", name="VM disks")).to_have_count(len(lab.urls))
    expect(page.get_by_text("iB free")).to_be_visible()
    check(page, "storage")

    go(page, "#/backups?tab=targets")
    done(page, "Add a target", fields={"Name": "nas", "Address": str(tmp_path)})
    key = lab.call(requests.ShowTargetKey("nas")).key
    assert outcome(page) == [key]
    expect(page.locator(".task")).to_contain_text("would be lost")
    check(page, "backup-targets")
    expect(page.locator(".task")).to_have_count(0)
    done(page, "Show key")
    assert outcome(page) == [key]

    follow(page, "Schedules")
    done(page, "Add a schedule", fields={"Tag": "nightly", "Start time": "02:30", "Target": "nas"})
    done(page, "Edit", fields={"Keep weekly": ""})
    schedules = [row.schedule for row in lab.call(requests.Schedules()) if row.tag]
    assert schedules == [Schedule(keep_daily=7, target="nas", at="02:30 UTC")]
    check(page, "backup-schedules")
    done(page, "Remove")
    expect(page.get_by_role("row", name="nightly")).to_have_count(0)

    with own_name(lab, "wiki") as name:
        lab.call(requests.Run(file=VeFile(f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "a"')))
        go(page, f"#/vms/{name}.a?tab=snapshots")
        done(page, "Take a checkpoint", fields={"Note": "before the upgrade"})
        expect(page.get_by_role("row", name="before the upgrade")).to_be_visible()
        check(page, "vm-snapshots")
        follow(page, "Backups")
        expect(page.locator(".empty")).to_contain_text("has no backup")
        done(page, "Back up now")
        check(page, "vm-backups")
        go(page, "#/storage?tab=disks")
        expect(page.get_by_role("row", name=name)).to_be_visible()
        check(page, "storage-disks")

        lab.call(requests.Kill(name))
        lab.call(requests.Delete(name))
        follow(page, "Trash")
        disk = page.get_by_role("table", name="Disks in the trash").get_by_role("row", name=name)
        expect(disk).to_be_visible()
        check(page, "storage-trash")
        done(disk, "Restore")
        lab.call(requests.DeleteDisk(restored := f"{name}-a"[:11] + "-restored"))
        done(disk.filter(has_text="restored"), "Delete", confirm=restored)

        go(page, "#/backups")
        row = page.get_by_role("row", name=f"{name} deleted")
        expect(row).to_be_visible()
        check(page, "backups")
        assert "--as" not in done(row, "Restore")
        assert [vm.state for vm in lab.call(requests.Ps(name))] == ["running"]
    follow(page, "Targets")
    done(page, "Remove", confirm="nas")
    assert not lab.call(requests.Targets())
