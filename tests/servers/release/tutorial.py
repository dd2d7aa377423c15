"""Types docs/tutorials/deploy.md on stock servers, and checks that the installation is complete."""

import re
from pathlib import Path

from servers import Servers, write_guest_disk
from support.stock_debian import ROOT, run

PAGE = (ROOT / "docs/tutorials/deploy.md").read_text()
STATIC = ROOT / "src/lucos/web/static"
LONG_S = 1800.0


def block(heading: str) -> str:
    """The first code block after the heading."""
    return re.findall(rf"# {heading}\n.*?```\w+\n(.*?)```", PAGE, re.DOTALL)[0]


def start_cluster(luc: Servers) -> None:
    """The mini guest stands in for Debian's image."""
    _, create, _, import_image, run_ve = re.findall(r"(?m)^h\d# (.*)", block("Install a cluster"))
    first, *others = luc.machines.values()
    invitation = re.findall(r"(?m)^\s*luc (?:cluster )?join (.*)", first.sh(create))[0]
    for machine in others:
        machine.sh(f"luc cluster join {invitation}")
    write_guest_disk(first.root / "root" / import_image.split()[3])
    ve = re.findall(r"```toml ve\n(.*?)```", PAGE, re.DOTALL)[0]
    if not others:  # one host can neither spread nor replicate
        ve = re.sub(r"(?m)^(plasma|restart) = .*", "", ve)
    (first.root / "root/web.luc").write_text(ve)
    first.sh(import_image)
    first.sh(run_ve, LONG_S)


def boot_id(luc: Servers) -> str:
    ask = "luc exec web1 'cat /proc/sys/kernel/random/boot_id'"
    return luc.machines["h1"].sh(f"until {ask}; do sleep 5; done").split()[-1]


def check_compiled_core(luc: Servers) -> None:
    files = "for maps in $(grep -ls '/opt/.*/core-.*so' /proc/*/maps); do ls -l ${maps%maps}fd; done; true"
    for host in {*luc.where().values()}:
        assert "[io_uring]" in luc.machines[host].sh(files)


def check_web_ui(luc: Servers) -> None:
    """Each host serves the API, and all files that the checkout's web UI has."""
    token = re.findall(r"luc_\S+", luc.luc("h1", "web enable"))[0]
    files = [path.relative_to(STATIC) for path in STATIC.rglob("*") if path.suffix in (".js", ".css", ".svg")]
    assert Path("vendor/novnc/core/rfb.js") in files
    curl = luc.outside(
        "curl", "-sSf", "--noproxy", "*", "--cacert", f"{luc.machines['h1'].root}/etc/luc/ca.pem"
    )
    for machine in luc.machines.values():
        url = f"https://{machine.address}:7443"
        assert "/static/start.js" in run(*curl, "--retry", 8, "--retry-connrefused", url)
        assert "shop.web1" in run(*curl, "--oauth2-bearer", token, f"{url}/v1/ps")
        served = run(*curl, "--fail-early", *(f"{url}/static/{file}" for file in files))
        assert [file for file in files if (STATIC / file).read_text() not in served] == []
