"""Users, passwords, tokens, quotas and the audit trail."""

from __future__ import annotations

from page_lab import PageLab
from playwright.sync_api import expect
from visitor import Visitor, act, button, check, go

from lucos.api import requests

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
