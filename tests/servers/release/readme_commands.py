"""The README's commands on three stock servers, with a Debian guest: `make test-servers-readme`."""

import re
import shlex
from functools import partial

from backups import LONG_S, SHOP, guest, home, sh
from guests.debian_disk import bios_disk
from lucos.lab.processes import PATIENCE_S, wait_until
from support.stock_debian import ROOT, run


def test_the_readme_leads_to_a_debian_guest_and_its_backup(servers):
    lines = re.findall(r"^h1# (luc .*?)(?: +#.*)?$", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert lines[0] == "luc cluster create"
    join = servers.init("h1")
    for host in ("h2", "h3"):
        servers.luc(host, *join)
    run("qemu-img", "convert", "-O", "qcow2", bios_disk(), home(servers) / shlex.split(lines[1])[3])
    (home(servers) / "shop.luc").write_text(SHOP)
    sh(servers, "h1", "luc image import debian.qcow2 --name mini; mkdir /mnt/nas")
    sh(servers, "h1", "ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")
    for line in lines[1:]:
        if line.startswith("luc backup create"):
            guest(servers, "web.web", "cloud-init status --wait; echo kept >/note; sync")
        sh(servers, "h1", line)
    guest(servers, "web.web", "systemd-run systemd-socket-activate -l 443 -a --inetd cat")
    for machine in servers.machines.values():
        wait_until(partial(servers.echoes, machine.address, 443), PATIENCE_S, f"an echo at {machine.name}")


def test_the_deleted_guest_is_restored(servers):
    sh(servers, "h1", "luc rm web --yes; luc backup restore web")
    assert guest(servers, "web.web", "cat /note") == ["kept"]
    wait_until(lambda: servers.troubles("h1") <= {"kvm", "clock"}, LONG_S, "a healthy cluster", poll_s=2.0)
