"""Uploads are read back as qemu-img reads their files, or are refused."""

from __future__ import annotations

import gzip
import os
import random
from hashlib import sha256
from pathlib import Path

import pytest
from belongings import export, own_name
from page_lab import PageLab
from playwright.sync_api import Page, expect
from visitor import Visitor, act, button, check, go

from lucos.api import requests
from lucos.lab.processes import run, wait_until

MIB = 2**20
# The hash of the disk in the chosen file, as the page reads it.
READ = """async (input) => {
    const disk = await (await import("/static/tools/images/disk-file.js")).openDisk(input.files[0]);
    const whole = new Uint8Array(disk.size_bytes);
    for await (const {offset, data} of disk.pieces()) whole.set(data, offset);
    return [...new Uint8Array(await crypto.subtle.digest("SHA-256", whole))];
}"""


@pytest.fixture
def raw(tmp_path: Path) -> Path:
    """It has a partition, noise, a hole and text, and ends within a cluster."""
    chance = random.Random(1)
    data = chance.randbytes(MIB) + bytes(2 * MIB) + chance.randbytes(MIB + 512).hex().encode()
    partition = bytes(8) + (1).to_bytes(4, "little") + (len(data) // 512).to_bytes(4, "little")
    path = tmp_path / "disk.raw"
    path.write_bytes(bytes(446) + partition + bytes(48) + b"\x55\xaa" + data)
    return path


def converted(source: Path, name: str, options: str) -> Path:
    """Its name does not tell the format, as with Ubuntu's cloud images."""
    path = source.with_name(f"{name}.img")
    run(["qemu-img", "convert", *options.split(), str(source), str(path)])
    return path


def halved(source: Path) -> Path:
    path = source.with_name(f"half-{source.name}")
    path.write_bytes(source.read_bytes()[: source.stat().st_size // 1024 * 512])
    return path


def choose(page: Page, file: Path) -> None:
    page.get_by_label("Disk image or ISO file").set_input_files(file)
    expect(page.locator(".upload .command")).to_contain_text(file.name)


def upload(page: Page, file: Path, name: str) -> None:
    choose(page, file)
    page.get_by_label("Image name").fill(name)
    button(page, "Upload").click()


@pytest.mark.slow
def test_uploads_read_back_equal_and_a_cd_ends_at_the_screen(lab: PageLab, visit: Visitor, raw: Path) -> None:
    cloud, iso = converted(raw, "cloud", "-c -O qcow2"), raw.with_name("installer.iso")
    run(["qemu-img", "resize", str(cloud), "6G"])
    run(["qemu-io", "-c", "write -P 7 5G 20M", "-c", "write -z 128k 128k", str(cloud)])
    run(["xorriso", "-as", "mkisofs", "-o", str(iso), str(raw)])
    page = visit(lab, "#/images")
    with own_name(lab, "up") as name:
        for file in (raw, cloud, iso):
            upload(page, file, image := f"{name}-{file.stem}")
            expect(page.get_by_text(f"{image} is uploaded")).to_be_visible()
            run(
                [
                    "qemu-img",
                    "compare",
                    "-F",
                    "raw",
                    str(file),
                    str(export(lab, image, raw.with_name("back"))),
                ]
            )
        upload(page, raw, image)
        expect(page.get_by_role("alert")).to_contain_text("already")
        check(page, "images")

        row = page.get_by_role("row", name=f"{name}-disk")
        act(row, "Tag", fields={"Tags to add": "team=web"})
        expect(row).to_contain_text("team=web")
        act(row, "Share")
        expect(row.get_by_text("shared", exact=True)).to_be_visible()
        act(row, "Unshare")
        expect(row.get_by_text("shared", exact=True)).to_have_count(0)
        act(row, "Delete", confirm=f"{name}-disk")
        expect(row).to_have_count(0)

        page.get_by_role("row", name=image).get_by_role("link", name="New VM").click()
        page.get_by_label("Name", exact=True).fill(name)
        page.get_by_label("Memory in GiB").fill("0.125")
        button(page, "Create VM").click()
        expect(page.get_by_label("The guest's screen")).to_be_focused()
        info = requests.Info(f"{name}.{name}")
        wait_until(lambda: "@" in lab.call(info).spec.cdroms[0], 120.0, "the host's report of the VM")
        spec = lab.call(info).spec
        assert (spec.image, spec.cdroms[0], spec.disk_gib) == ("", f"{image}@1", 20)


def test_a_file_is_read_as_qemu_reads_it_or_not_at_all(lab: PageLab, visit: Visitor, raw: Path) -> None:
    page = visit(lab, "#/images")
    readable = (
        "-o compat=0.10",
        "-o preallocation=metadata",
        "-c -o cluster_size=512",
        "-c -o cluster_size=2M",
    )
    for number, options in enumerate(readable):
        choose(page, converted(raw, f"good{number}", f"-O qcow2 {options}"))
        read = page.get_by_label("Disk image or ISO file").evaluate(READ)
        assert bytes(read) == sha256(raw.read_bytes()).digest(), options

    refused = {
        "backing file": f"-O qcow2 -F raw -B {raw}",
        "another file": f"-O qcow2 -o data_file={raw}.data",
        "encrypted": "-O qcow2 --object secret,id=s,data=x -o encrypt.format=aes,encrypt.key-secret=s",
        "zstd": "-O qcow2 -c -o compression_type=zstd",
        "subclusters": "-O qcow2 -o extended_l2=on",
        "version 1": "-O qcow",
        "VHD": "-O vpc -o subformat=fixed",
        **{format: f"-O {format}" for format in ("vmdk", "vdi", "vhdx")},
    }
    files = {why: converted(raw, f"bad{number}", refused[why]) for number, why in enumerate(refused)}
    for why, data in {"gzip": gzip.compress(bytes(MIB)), "whole sectors": b"<h1>Not found</h1>"}.items():
        files[why] = raw.with_name(f"bad{len(files)}.img")
        files[why].write_bytes(data)
    for why, file in files.items():
        choose(page, file)
        expect(page.get_by_role("alert")).to_contain_text(why)
        expect(button(page, "Upload")).to_have_count(0)

    with own_name(lab, "bad") as name:
        for why, file in {
            "seems truncated": halved(raw),
            "no boot sector": converted(raw, "odd", "-O qed"),
        }.items():
            upload(page, file, name)
            expect(page.get_by_text(why)).to_be_visible()
            expect(page.get_by_label("Accept it anyway")).to_be_focused()
        for file in (converted(raw, "plain", "-O qcow2"), converted(raw, "packed", "-c -O qcow2")):
            upload(page, halved(file), name)
            expect(page.get_by_role("alert")).to_contain_text(f"{file.name}: damaged or truncated")

        os.truncate(raw, 2**40)
        upload(page, raw, name)
        expect(page.get_by_role("progressbar")).not_to_have_js_property("value", 0)
        go(page, "#/tokens")
        expect(page.get_by_role("heading", name="Tokens")).to_be_visible()
        go(page, "#/images")
        button(page, "Cancel upload").click()
        expect(page.get_by_text("is cancelled")).to_be_visible()
        assert not lab.call(requests.Images(names=(name,))).images
