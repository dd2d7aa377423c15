"""The page's first view, scrolling and search, at 100 and at 100,000 VMs: `python -m benchmarks.page`.

Debian's Chromium looks at `luc sim run seed-10k --web`. The large LUC takes minutes, and 2 GB. One process
simulates all its hosts and answers the page, so answers wait for the simulation. Nothing is asserted.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median

from playwright.sync_api import Browser, Page, sync_playwright

PATIENCE_MS = 900_000
FLAGS = [
    "--disable-background-networking",
    "--disable-gpu",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
HELPERS = """
window.frame = () => new Promise(requestAnimationFrame);
window.until = async (holds) => {
    const began = performance.now();
    do {
        await frame();
        if (performance.now() > began + 900000) throw new Error(`never true: ${holds}`);
    } while (!holds());
    return performance.now() - began;
};
window.firstView = until(() => document.querySelector(".host-tile")).then(() => performance.now());
"""
LOADED = """() => performance.getEntries().filter((each) => each.transferSize)
    .map((each) => [new URL(each.name).pathname, each.transferSize, each.startTime])"""
SCROLL = """async () => {
    const table = document.querySelector(".window"), times = [];
    for (let step = 0; step < 150; step++) {
        table.scrollTop += 20;
        times.push(await until(() => true));
    }
    return times;
}"""
JUMP = """(share) => {
    const table = document.querySelector(".window");
    const rows = table.querySelector("table").ariaRowCount;
    table.scrollTop = share * table.scrollHeight;
    return until(() => table.querySelector(`tr[aria-rowindex="${Math.floor(share * rows) + 5}"]`));
}"""
SEARCH = """(word) => {
    const input = document.querySelector("input[type=search]");
    input.value = word;
    input.dispatchEvent(new Event("input", {bubbles: true}));
    return until(() => document.querySelector('.window tr[aria-rowindex="2"]')?.textContent.includes(word));
}"""


@contextmanager
def simulation(hosts: int) -> Iterator[str]:
    argv = [sys.executable, "-m", "lucos.cli", "sim", "run", "seed-10k", "--set", f"hosts={hosts}", "--web"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


def visit(browser: Browser, link: str) -> tuple[Page, float]:
    """With an empty cache. Returns the milliseconds until hosts are drawn, too."""
    page = browser.new_page(ignore_https_errors=True, viewport={"width": 1280, "height": 800})
    page.set_default_timeout(PATIENCE_MS)
    page.add_init_script(HELPERS)
    page.goto(link)
    return page, page.evaluate("firstView")


def spread(times_ms: Sequence[float]) -> str:
    return f"{median(times_ms):.0f} / {max(times_ms):.0f}"


def measure(browser: Browser, link: str) -> dict[str, str]:
    page, cold_ms = visit(browser, link)
    page.close()
    page, warm_ms = visit(browser, link)
    page.evaluate("until(() => performance.getEntriesByName('views-loaded').length)")
    # A request that the page repeats counts once.
    sizes = {
        path: size for path, size, began_ms in page.evaluate(LOADED) if began_ms <= warm_ms or "/v1/" in path
    }
    page.evaluate("location.hash = '#/vms'")
    page.wait_for_selector(".window tbody tr[aria-rowindex]")
    found = {
        "first view, kB": f"{sum(sizes.values()) / 1000:.0f}",
        "of that data, kB": f"{sum(size for path, size in sizes.items() if '/v1/' in path) / 1000:.1f}",
        "first view with the first survey, ms": f"{cold_ms:.0f}",
        "first view of the next visitor, ms": f"{warm_ms:.0f}",
        "a frame of scrolling, ms": spread(page.evaluate(SCROLL)),
        "rows after a jump, ms": spread([page.evaluate(JUMP, int(tenth) / 10) for tenth in "1627384950"]),
        "rows after a search, ms": spread([page.evaluate(SEARCH, f"vm{n}") for n in range(21, 99, 8)]),
        "load of the machine": f"{os.getloadavg()[0]:.1f}",
    }
    page.close()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("hosts", nargs="*", type=int, default=[10, 10_000], help="each has ten VMs")
    for hosts in parser.parse_args().hosts:
        began_s = time.monotonic()
        with simulation(hosts) as link, sync_playwright() as playwright:
            print(f"{hosts:,} hosts, built in {time.monotonic() - began_s:.0f} s; pairs are median / worst")
            with playwright.chromium.launch(executable_path=shutil.which("chromium"), args=FLAGS) as browser:
                for what, figure in measure(browser, link).items():
                    print(f"  {what:40}{figure}", flush=True)


if __name__ == "__main__":
    main()
