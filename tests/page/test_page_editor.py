"""A VE file is edited, planned and applied."""

from __future__ import annotations

import pytest
from belongings import own_name
from page_lab import PageLab
from playwright.sync_api import Locator, Page, expect
from visitor import Visitor, act, button, check, done, go

from lucos.api import requests
from lucos.model.vefile import VeFile
from support.web_luc import WebLuc

FILE = """[ve]
name = "shop"
image = "mini"
tags = ["prod"]

[[vm]]
name = "web"  # <b>stays text</b>

[constraints]
plasma = '''
fence(web, @h1);
'''
"""


def editor(page: Page) -> Locator:
    return page.get_by_role("textbox", name="VE file")


def plan(page: Page, text: str) -> None:
    editor(page).fill(text)
    editor(page).press("Control+Enter")


def test_errors_are_at_their_lines_and_a_plan_says_what_moves_and_why(lab: PageLab, visit: Visitor) -> None:
    page = visit(lab, "#/editor")
    with own_name(lab, "shop") as name:
        text = FILE.replace("shop", name)
        for right, wrong, line in (('"mini"', '"mini', 3), ("tags", "tgas", 4), ("fence", "fense", 11)):
            plan(page, text.replace(right, wrong))
            expect(page.get_by_role("alert")).to_contain_text(f"new.luc:{line}:")
            assert (
                editor(page).evaluate("(it) => it.value.slice(0, it.selectionStart)").count("\n") == line - 1
            )
        check(page, "editor-error")
        page.reload()
        expect(editor(page)).to_have_value(text.replace("fence", "fense"))

        plan(page, text)
        assert act(page, "Apply") == "luc apply new.luc --revision none"
        page.wait_for_url(f"**/ves/{name}")

        go(page, f"#/editor/{name}")
        expect(editor(page)).to_have_value(text)
        plan(page, text.replace("h1", "h2"))
        expect(page.get_by_label("Steps")).to_contain_text("h1 → h2")
        expect(page.get_by_label("Steps")).to_contain_text("fence")
        check(page, "editor-plan")
        act(page, "Apply")
        page.wait_for_url(f"**/ves/{name}")
        assert lab.call(requests.Info(name)).row.nodes == ("h2",)


def test_an_edit_loses_no_setting_and_overwrites_nobody_unasked(simulated: WebLuc, visit: Visitor) -> None:
    def apply_elsewhere(text: str) -> None:
        file = VeFile(text, "shop.luc", {"setup.sh": "#!/bin/sh\necho s3cret\n"}, rules_for_all=True)
        simulated.root.call(
            requests.Apply(file=file, plan=simulated.root.call(requests.Plan(file=file)).plan)
        )

    text = (
        FILE.replace("fence(web, @h1)", "runningCapacity(@h1, 5)") + '[cloud-init]\nuser_data = "setup.sh"\n'
    )
    apply_elsewhere(text)
    before = simulated.root.call(requests.Info("shop"))
    assert "s3cret" not in str(simulated.http(simulated.token("looks"), "/v1/info?name=shop").body["result"])
    page = visit(simulated, "#/editor/shop")
    plan(page, text + "# mine")
    expect(page.get_by_text("keeps its VMs and settings")).to_be_visible()
    editor(page).fill(mine := text + '[[vm]]\nname = "db"\n')
    expect(button(page, "Apply")).to_have_count(0)
    button(page, "Plan").click()
    expect(page.get_by_label("Changes")).to_contain_text("shop.db")

    apply_elsewhere(text + "# of a colleague")
    simulated.root.call(requests.TagVe("shop", add=("urgent",)))
    button(page, "Apply").click()
    with page.expect_response("**/v1/apply"):
        button(page.get_by_role("dialog"), "Apply").click()
    expect(page.get_by_role("alert")).to_contain_text("has changed")

    page.reload()
    button(page, "Plan").click()
    expect(page.get_by_text("# of a colleague")).to_be_visible()
    expect(button(page, "Apply")).to_have_count(0)
    button(page, "Plan to replace it").click()
    expect(page.get_by_role("row", name="tags prod, urgent prod")).to_be_visible()
    act(page, "Apply")
    page.wait_for_url("**/ves/shop")
    after = simulated.root.call(requests.Info("shop"))
    assert (after.file, after.files, after.constraints) == (mine, before.files, before.constraints)
    assert "s3cret" in after.files["setup.sh"]

    simulated.root.call(requests.CreateDisk("orders", 1))
    simulated.root.call(requests.AttachDisk("orders", "shop.db"))
    simulated.root.call(requests.Stop("shop.db"))
    go(page, "#/editor/shop")
    stored = editor(page).input_value()
    assert "orders" in stored
    plan(page, stored)
    expect(page.get_by_text("keeps its VMs and settings")).to_be_visible()
    plan(page, text)
    expect(page.get_by_label("Changes")).to_contain_text("its disk becomes an image")


@pytest.mark.slow
def test_a_new_name_in_the_file_makes_the_plan_ask(simulated: WebLuc, visit: Visitor) -> None:
    simulated.root.call(requests.Run(file=VeFile(FILE.replace("\n", "\r\n"))))
    uuid = simulated.root.call(requests.Info("shop.web")).spec.uuid
    page = visit(simulated, "#/editor/shop")
    plan(page, FILE.replace("web", "front").replace("[[vm]]", "[[vm]]\ndisk_gib = 2"))
    expect(button(page, "Apply")).to_be_disabled()
    check(page, "editor-rename")
    button(page, "No, start blank").click()
    expect(button(page, "Apply")).to_be_enabled()
    button(page, "Plan").click()
    done(page, "Yes, rename it")
    expect(page.get_by_role("row", name="Boot disk")).to_contain_text("cannot be undone")
    done(page, "Apply", confirm="shop")
    spec = simulated.root.call(requests.Info("shop.front")).spec
    assert (spec.uuid, spec.disk_gib) == (uuid, 2)
    assert "[[vm]]\r\ndisk_gib = 2\r\n" in simulated.root.call(requests.Info("shop")).file
