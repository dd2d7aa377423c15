"""The web UI shows what an action waits for."""

import asyncio
import dataclasses
import threading

import pytest
from playwright.sync_api import expect
from visitor import button, check, more

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.lab.processes import PATIENCE_S
from lucos.model import Event

WAIT = "waiting for the backup of shop to nas"


@pytest.fixture
def turns(simulated, monkeypatch):
    """Each rename or import waits for a release of this semaphore."""
    made, entries = threading.Semaphore(0), dict(TABLE)

    async def queued(context, request):
        await context.progress("shop", WAIT)
        if not request.carries_bytes:
            await context.emit(Event.keepalive(0.0, "h1", "shop"))
        await asyncio.to_thread(made.acquire, timeout=PATIENCE_S)
        return await entries[type(request)].handler(context, request)

    for kind in (requests.Rename, requests.ImportImage):
        monkeypatch.setitem(TABLE, kind, dataclasses.replace(TABLE[kind], handler=queued))
    yield made
    made.release()


def test_an_action_shows_its_wait_and_outlasts_an_outage(simulated, visit, turns):
    simulated.root.call(requests.Launch("mini", "shop"))
    page = visit(simulated, "#/ves/shop")
    dialog, tray = page.get_by_role("dialog"), page.locator(".tray")
    button(more(page), "Rename").click()
    dialog.get_by_label("New name").fill("store")
    button(dialog, "Plan").click()
    expect(dialog).to_contain_text(WAIT)
    check(page, "waiting-plan")
    turns.release()
    button(dialog, "Apply").click()
    expect(tray).to_contain_text(WAIT)
    check(page, "waiting-action")
    page.context.set_offline(True)
    expect(tray).to_contain_text("waiting for the connection")
    turns.release()
    page.context.set_offline(False)
    expect(tray).to_contain_text("done")


def test_an_upload_shows_its_wait(simulated, visit, turns, tmp_path):
    (disk := tmp_path / "disk.raw").write_bytes(bytes(510) + b"\x55\xaa" + bytes(2**20 - 512))
    page = visit(simulated, "#/images")
    page.locator("input[type=file]").set_input_files(disk)
    button(page, "Upload").click()
    expect(page.locator(".upload-progress")).to_contain_text(WAIT)
    check(page, "waiting-upload")
    button(page, "Cancel upload").click()
