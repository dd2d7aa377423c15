"""Both consoles of a real guest go on while it moves, and while the serving host loses its power."""

from __future__ import annotations

import time
from base64 import b64decode
from contextlib import ExitStack

import pytest
from belongings import own_name
from page_lab import PageLab, figures
from playwright.sync_api import Page, expect
from power_cut import power_cut
from visitor import Visitor, act, button, check

from lucos.api import requests
from lucos.lab.demo import wait_booted
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.screens.picture import Picture

PIXELS = """(canvas) => {
    const {width, height, data} = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return [width, height, new Uint8Array(data.buffer).toBase64()];
}"""


def connected(page: Page) -> None:
    expect(page.locator(".console-bar [role=status]")).to_have_text("connected")


def asks_h1(page: Page) -> bool:
    """On a starved machine a page may have left h1 already. A reload brings it back."""
    if page.get_by_text("Connected to h1").count():
        return True
    page.reload()
    connected(page)
    return False


def on_screen(page: Page) -> str:
    width, height, pixels = page.get_by_label("The guest's screen").evaluate(PIXELS)
    return Picture(width, height, b64decode(pixels)).text()


def type_in_both(serial: Page, screen: Page, word: str) -> None:
    """The shell on the serial line reads a word from the screen's keyboard, and answers on both."""
    connected(serial)
    connected(screen)
    expect(screen.get_by_label("The guest's screen")).to_be_focused()
    screen.keyboard.type(f"{word}\n", delay=20)
    serial.keyboard.type("hear\n")
    expect(serial.locator(".xterm-rows")).to_contain_text(f"heard {word}")
    wait_until(lambda: f"heard {word}" in on_screen(screen), PATIENCE_S, "the answer on the screen", 0.2)


@pytest.mark.slow
def test_consoles_go_on_through_a_migration_and_the_loss_of_the_serving_host(
    lab: PageLab, visit: Visitor
) -> None:
    with own_name(lab, "web") as name:
        vm = f"{name}.{name}"
        if lab.call(requests.Launch("mini", name)).nodes != ("h1",):
            assert lab.call(requests.Migrate(vm, "h1")).ok
        wait_booted(lab.name, [vm])
        serial, screen = visit(lab, f"#/console/{vm}"), visit(lab, f"#/screen/{vm}")
        connected(serial)
        serial.keyboard.press("Enter")
        expect(serial.locator(".xterm-rows")).to_contain_text("#")
        serial.keyboard.insert_text(
            "exec 3<>/dev/tty1; hear() { read w <&3; echo heard $w; echo heard $w >&3; }"
        )
        serial.keyboard.type("; echo $((6*7))!\n")
        expect(serial.locator(".xterm-rows")).to_contain_text("42!")
        type_in_both(serial, screen, "first")

        with serial.expect_websocket(), screen.expect_websocket():
            assert lab.call(requests.Migrate(vm, "h2")).ok
        type_in_both(serial, screen, "moved")
        expect(serial.get_by_text("running on h2")).to_be_visible()
        expect(serial.locator(".xterm-rows")).to_contain_text("heard first")

        wait_until(lambda: asks_h1(serial) and asks_h1(screen), PATIENCE_S, "both pages on h1")
        with ExitStack() as outage:
            with serial.expect_websocket(), screen.expect_websocket():
                began_s = time.monotonic()
                outage.enter_context(power_cut(lab, "h1"))
            connected(serial)
            connected(screen)
            figures.append(f"h1 killed silently: consoles went on after {time.monotonic() - began_s:.1f} s")
            type_in_both(serial, screen, "alive")

        for page, view in ((serial, "console"), (screen, "screen")):
            page.keyboard.press("Control+]")
            expect(page.get_by_role("link", name="Serial console")).to_be_focused()
            check(page, view)
        act(screen, "Type text", fields={"Text": "aZ<>|_1!\n"})
        serial.get_by_label("Terminal input").press_sequentially("hear\n")
        expect(serial.locator(".xterm-rows")).to_contain_text("heard aZ<>|_1!")
        screen.close()

        with serial.expect_websocket():
            lab.call(requests.Kill(vm))
        serial.get_by_label("Terminal input").press_sequentially("reboot\n")
        expect(serial.get_by_text("You typed 7 characters without a connection")).to_be_visible()
        expect(button(serial, "Send them")).to_be_disabled()
        expect(serial.locator("main").get_by_role("alert")).to_contain_text(vm)
