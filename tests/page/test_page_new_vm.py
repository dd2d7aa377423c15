"""From the login to the console of a new VM."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from belongings import export, own_name
from page_lab import PageLab
from playwright.sync_api import expect
from visitor import Visitor, act, button, check, go

from lucos.api import requests
from lucos.api.passwords import hashed
from lucos.api.web import Role
from lucos.environments.vefile.reader import parse_ve
from lucos.lab.demo import wait_booted
from lucos.lab.processes import run
from support.command_lines import accepted
from support.images.publisher import with_mirror

PASSWORD = 'c0rrect "h0rse": #\\ \'ü'


@pytest.mark.slow
def test_a_new_user_without_an_image_gets_to_a_shell(lab: PageLab, visit: Visitor, tmp_path: Path) -> None:
    with own_name(lab, "nina") as name:
        lab.call(requests.AddUser(name, Role.OPERATE))
        lab.call(requests.SetPassword(name, hashed(PASSWORD)))
        lab.call(requests.SetQuota(name, cpus=4, memory_mib=8192, disk_gib=100))
        cloud = tmp_path / f"{name}-linux.qcow2"
        run(
            [
                "qemu-img",
                "convert",
                "-c",
                "-O",
                "qcow2",
                str(export(lab, "mini", tmp_path / "raw")),
                str(cloud),
            ]
        )

        page = visit(lab, token="")
        page.get_by_label("User", exact=True).fill(name)
        page.get_by_label("Password", exact=True).fill(PASSWORD)
        page.keyboard.press("Enter")
        page.get_by_role("link", name="New VM").first.click()
        expect(page.get_by_text("you have none yet")).to_be_visible()
        expect(page.get_by_text("to share an image")).to_be_visible()
        page.get_by_label("Disk image or ISO file").set_input_files(cloud)
        check(page, "first-image")
        button(page, "Upload").click()
        expect(page.get_by_label("Image", exact=True)).to_have_value(f"{name}-linux")
        page.get_by_label("Name", exact=True).fill(name)
        page.get_by_label("Memory in GiB").fill("0.125")
        check(page, "new-vm")
        page.set_viewport_size({"width": 1200, "height": 600})
        page.keyboard.press("Enter")
        expect(page.get_by_text("nobody can log in")).to_be_in_viewport()
        page.get_by_label("First password").fill(PASSWORD)
        page.keyboard.press("Enter")

        expect(page.get_by_label("Terminal input")).to_be_focused()
        wait_booted(lab.name, [f"{name}.{name}"])
        page.keyboard.press("Enter")
        expect(page.locator(".xterm-rows")).to_contain_text("#")
        page.keyboard.type("echo $((6*7))!\n")
        expect(page.locator(".xterm-rows")).to_contain_text("42!")
        made = lab.call(requests.Info(f"{name}.{name}"))
        assert (made.row.owner, made.spec.durability, made.spec.fresh) == (name, "replicated", False)

        page.get_by_role("link", name="New VM").first.click()
        page.get_by_label("Name", exact=True).fill(name.upper())
        page.keyboard.press("Enter")
        expect(page.locator("form").get_by_role("alert").get_by_text("exists already")).to_be_in_viewport()

        page.get_by_text("Network and tags").click()
        for label, value in {"Name": "dns", "Published ports": "53/udp 80:8080", "Tags": "prod"}.items():
            page.get_by_label(label, exact=True).fill(value)
        page.reload()
        assert accepted(page.locator("form .command code").inner_text()) == (
            f"luc launch {name}-linux dns --cpus 1 --disk 20g "
            "--publish 53/udp --publish 80:8080 --tag prod --restart"
        )
        page.get_by_label("First password").fill(PASSWORD)
        assert "h0rse" not in page.evaluate("JSON.stringify([sessionStorage, localStorage])")
        button(page, "Open as VE file").click()
        ve = parse_ve(page.get_by_role("textbox", name="VE file").input_value())
        assert ([each.port for each in ve.published], ve.tags) == ([80, 53], ("prod",))
        assert yaml.safe_load(ve.vms[0].cloud_init.user_data)["password"] == PASSWORD
        page.close()
    lab.call(requests.RemoveUser(name))


@pytest.mark.slow
def test_the_first_vm_comes_from_the_catalogue(visit, tmp_path_factory, monkeypatch):
    with with_mirror(tmp_path_factory.mktemp("luc"), monkeypatch) as cluster:
        cluster.enable()
        page = visit(cluster, "#/new")
        expect(page.get_by_label("Image", exact=True)).to_have_value("debian:13")
        for label, value in {"Name": "web", "Memory in GiB": "0.125", "First password": PASSWORD}.items():
            page.get_by_label(label, exact=True).first.fill(value)
        check(page, "new-vm-catalogue")
        button(page, "Create VM").click()
        page.wait_for_url("**/console/web.web")
        assert cluster.start_of(cluster.call(requests.Info("web.web")).spec.image) == b"June"
        go(page, "#/images")
        act(
            page,
            "Add source",
            fields={"Name and release": "base:1", "URL of the image": cluster.publisher.url},
        )
        expect(page.get_by_role("row", name="base:1")).to_be_visible()
        check(page, "catalogue")
        page.close()
