"""Users, groups, passwords, second factors, tokens, quotas and the audit trail."""

from __future__ import annotations

import time

import pytest
from belongings import own_name
from page_lab import PageLab
from playwright.sync_api import expect
from visitor import Visitor, act, button, check, done, go

from lucos.api import requests
from lucos.api.auth import totp
from lucos.api.web import Role
from lucos.model.vefile import VeFile
from support.command_lines import accepted
from support.web.owners import add_image

FIRST, SECOND = "the first password", "a password of her own"


def test_a_user_is_let_in_limited_traced_and_removed(lab: PageLab, visit: Visitor) -> None:
    page = visit(lab, "#/users")
    row, dialog = page.get_by_role("row", name="olga").first, page.get_by_role("dialog")
    act(page, "Add user", fields={"Name": "olga"})
    assert FIRST not in act(row, "Set password", fields={"New password": FIRST, "Once more": FIRST})
    button(row, "Set role").click()
    dialog.get_by_label("Role", exact=True).select_option("operate")
    button(dialog, "Set role").click()
    expect(row).to_contain_text("Needs a quota")
    expect(row).to_contain_text("operator")
    check(page, "users")

    row.get_by_text("Needs a quota").click()
    act(page, "Add quota", fields={"Ports to publish": "8000-8099", "CPUs": "0"})
    act(row, "Change", fields={"Disk in GiB": ""})
    expect(row).to_contain_text("no limit")
    quota = next(each for each in lab.call(requests.Quotas()) if each.owner == "olga")
    assert (quota.cpus, quota.disk_gib, quota.ports, quota.uplink) == (0, None, ("8000-8099",), False)
    check(page, "quotas")
    with page.expect_download() as saved:
        act(page, "Save CSV")
    assert saved.value.path().read_text().splitlines()[0] == lab.call(requests.UsageCsv()).splitlines()[0]

    olga = visit(lab, "#/account", token="")
    olga.get_by_label("User", exact=True).fill("olga")
    olga.get_by_label("Password", exact=True).fill(FIRST)
    olga.keyboard.press("Enter")
    for present, new in ((FIRST, SECOND), (SECOND, FIRST)):
        act(
            olga,
            "Change password",
            fields={"Present password": present, "New password": new, "Once more": new},
        )
    check(olga, "account")
    olga.close()
    act(row, "Remove", confirm="olga")

    go(page, "#/tokens")
    act(page, "Create token", fields={"Name": "grafana"})
    secret = page.locator(".secret").inner_text()
    ask = "async (it) => (await fetch('/v1/whoami', {headers: {Authorization: `Bearer ${it}`}})).status"
    assert page.evaluate(ask, secret) == 200
    check(page, "tokens")
    act(token := page.get_by_role("row", name="grafana"), "Revoke")
    expect(token).to_have_count(0)
    assert page.evaluate(ask, secret) == 401

    go(page, "#/audit")
    expect(entry := page.get_by_role("row", name="adduser olga")).to_contain_text("done")
    check(page, "audit")
    page.get_by_label("User or token").fill("olga")
    page.keyboard.press("Enter")
    expect(entry).to_have_count(0)
    expect(row).to_be_visible()

    go(page, "#/users")
    act(row, "Remove", confirm="olga")
    expect(row).to_have_count(0)


def test_a_member_creates_a_vm_for_the_group_and_is_removed(simulated, visit):
    add_image(simulated.config, "mini", tags=["shared"], about={"memory_min_mib": "64"})
    simulated.root.call(requests.AddUser("anna", Role.OPERATE))
    simulated.root.call(requests.SetQuota("anna"))
    admin = visit(simulated, "#/groups")
    act(admin, "Add group", fields={"Name": "web", "Members": "anna", "OIDC groups": "Web Team"})
    expect(admin.get_by_text("Needs a quota")).to_be_visible()
    check(admin, "groups")
    admin.get_by_text("Needs a quota").click()
    act(admin, "Add quota", fields={"Backups on each target": "20", "Storage pools": "bulk, fast=9"})
    expect(admin.get_by_role("row", name="group:web")).to_contain_text("bulk, fast 0 of 9 GiB")
    expect(admin.get_by_role("row", name="group:web")).to_contain_text("20 on each target")
    check(admin, "group-quota")

    anna = visit(simulated, "#/new", token=simulated.token("laptop", user="anna"))
    anna.get_by_label("Owner", exact=True).select_option("group:web")
    anna.get_by_label("Name", exact=True).fill("shop")
    expect(command := anna.locator(".command code")).to_contain_text("--owner group:web")
    accepted(command.inner_text())
    check(anna, "new-vm-owner")
    anna.get_by_label("Name", exact=True).press("Enter")
    anna.wait_for_url("**/console/**")
    assert [row.owner for row in simulated.root.call(requests.Ves())] == ["group:web"]
    anna.get_by_label("Act for").select_option("")
    go(anna, "#/ves")
    expect(shop := anna.get_by_role("row", name="shop")).to_be_visible()

    go(admin, "#/audit")
    expect(admin.get_by_role("row", name="apply")).to_contain_text("anna for group:web")
    go(admin, "#/groups")
    assert act(admin, "Change", fields={"Members": ""}) == "luc group set web --remove anna"
    expect(shop).to_have_count(0)
    act(admin, "Remove", confirm="web")


def test_a_second_factor_is_added_asked_for_and_reset(simulated, visit):
    def log_in():
        page.get_by_label("User", exact=True).fill("anna")
        page.get_by_label("Password", exact=True).fill(FIRST)
        page.keyboard.press("Enter")

    simulated.user("anna", Role.LOOK, FIRST)
    page = visit(simulated, "#/account", token="")
    dialog, code = page.get_by_role("dialog"), page.get_by_label("Code", exact=True)
    log_in()
    button(page, "Add TOTP").click()
    secret = dialog.locator("p code").inner_text()
    check(page, "totp")
    dialog.get_by_label("Present password").fill(FIRST)
    code.fill(totp.code_at(secret, time.time()))
    button(dialog, "Add TOTP").click()
    expect(button(page, "Remove TOTP")).to_be_visible()
    button(page, "Log out").click()
    log_in()
    expect(code).to_be_focused()
    check(page, "login-code")
    code.fill(totp.code_at(secret, time.time() + totp.STEP_S))
    code.press("Enter")
    expect(button(page, "Remove TOTP")).to_be_visible()

    admin = visit(simulated, "#/users")
    expect(button(admin, "Reset TOTP")).to_be_visible()
    check(admin, "users-totp")
    act(admin, "Reset TOTP")
    expect(button(admin, "Reset TOTP")).to_have_count(0)


@pytest.mark.slow
def test_a_member_restores_a_deleted_ve_of_the_group(lab, visit, tmp_path):
    lab.call(requests.AddTarget("team", str(tmp_path)))
    token = lab.token("member", Role.OPERATE)
    lab.call(requests.AddGroup("ops", ("token:member",)))
    lab.call(requests.SetQuota("group:ops", backups=2))
    with own_name(lab, "team") as name:
        disk = '[[disk]]\nname = "team"\nvm = "a"\nsize_gib = 1'
        lab.call(
            requests.Run(file=VeFile(f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "a"\n{disk}'))
        )
        lab.call(requests.Give(name, "group:ops"))
        page = visit(lab, f"#/ves/{name}?tab=backups", token=token)
        done(page, "Back up now")
        removal = requests.Kill(name), requests.Delete(name), requests.DeleteDisk("team")
        for request in removal:
            lab.call(request)
        go(page, "#/backups")
        expect(row := page.get_by_role("row", name=f"{name} deleted")).to_be_visible()
        check(page, "member-backups")
        done(row, "Restore")
        assert [(vm.state, vm.owner) for vm in lab.call(requests.Ps(name))] == [("running", "group:ops")]
        assert [each.owner for each in lab.call(requests.Disks()) if each.name == "team"] == ["group:ops"]
        for request in removal:
            lab.call(request)
        done(page, "Delete", confirm=name)
        expect(page.locator(".empty")).to_contain_text("has no backup")
    lab.call(requests.RemoveGroup("ops"))
    lab.call(requests.RemoveTarget("team"))
