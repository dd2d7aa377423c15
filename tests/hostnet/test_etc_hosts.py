"""Names of VMs in /etc/hosts: programs find them, and what others write there stays."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lucos.hostnet.etc_hosts import OFF, write_names
from lucos.hostnet.firewall.host_rules import find_resolver

OWN = "127.0.0.1 localhost\n\n# printers\n192.0.2.7\tprinter"
NAMES = {"web1.shop.luc": "10.1.0.2", "db.shop.luc": "10.1.0.3"}
LINES = "10.1.0.2 web1.shop.luc # luc agent\n10.1.0.3 db.shop.luc # luc agent\n"


@pytest.mark.parametrize("end", ["", " # office", "\t; office", "\r"])
def test_the_resolver_is_the_first_ipv4_server_off_loopback(tmp_path: Path, end: str) -> None:
    others = "# caf\xe9\nnameserver 127.0.0.53\nnameserver fe80::1%eth0.10\nnameserver dns.example\n"
    (tmp_path / "resolv.conf").write_text(f"{others}nameserver 192.0.2.53{end}\n", encoding="latin-1")
    assert find_resolver([tmp_path / "absent", tmp_path / "resolv.conf"]) == "192.0.2.53"


def test_lines_of_others_stay_as_they_are(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text(OWN)
    hosts.chmod(0o644)
    write_names({}, hosts)
    assert hosts.read_text() == OWN, "there was nothing to do"
    write_names(NAMES, hosts)
    assert hosts.read_text() == f"{OWN}\n{LINES}"
    hosts.write_text(f"{LINES}192.0.2.8 scanner\n")
    write_names({"web1.shop.luc": "10.1.0.4"}, hosts)
    assert hosts.read_text() == "192.0.2.8 scanner\n10.1.0.4 web1.shop.luc # luc agent\n"
    assert hosts.stat().st_mode & 0o777 == 0o644
    hosts.write_text(f"{OFF}\n{hosts.read_text()}")
    write_names(NAMES, hosts)
    assert hosts.read_text() == f"{OFF}\n192.0.2.8 scanner\n"
    assert list(tmp_path.iterdir()) == [hosts]


@pytest.mark.skipif(os.geteuid() != 0, reason="makes a mount namespace")
def test_programs_find_the_names_also_where_the_file_is_a_mount(tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text(OWN)
    program = f"from lucos.hostnet.etc_hosts import write_names; write_names({NAMES})"
    script = 'mount --bind "$0" /etc/hosts && "$1" -c "$2" && getent ahostsv4 db.shop.luc'
    said = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, str(hosts), sys.executable, program],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "src")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert said.stdout.startswith("10.1.0.3 "), said.stderr
    assert hosts.read_text() == f"{OWN}\n{LINES}"
