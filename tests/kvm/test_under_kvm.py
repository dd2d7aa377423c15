"""The package on Debian 13 with KVM and AppArmor. The tests follow each other on the same server."""

from __future__ import annotations

import json
import re
import shlex
from functools import partial

from whole_server import PATIENCE_S, Server

from lucos.lab.processes import wait_until
from support.echo import is_echoed

SHOP = """
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "web"
count = 2
memory_mib = 128

[network]
uplink = true

[[publish]]
port = 7
to = "web"
"""
VAULT = """
[ve]
name = "vault"
image = "uefi"

[[vm]]
name = "db"
cpu = {cpu}
cpu_max = 4
memory_mib = 384
firmware = "uefi"
tpm = true
pool = "bulk"

[network]
subnet = "10.9.0.0/24"
uplink = true
"""
DATA = '\n[[disk]]\nname = "data"\nsize_gib = 1\nvm = "db"\n'
WINDOWS = SHOP.replace("count = 2", 'count = 2\nos = "windows"\ndisk_bus = "virtio"\ncard_model = "virtio"')
SEAL = """cd /run && export TPM2TOOLS_TCTI=device:/dev/tpmrm0 && tpm2_createprimary -QG ecc -c parent &&
    echo sesame | tpm2_create -QC parent -i- -c sealed && tpm2_evictcontrol -Qc sealed 0x81000007"""
UNSEAL = "tpm2_unseal -T device:/dev/tpmrm0 -c 0x81000007"
ADD_POOL = """mkfs.ext4 -q /dev/vdb; echo /dev/vdb /srv/bulk ext4 >>/etc/fstab
    mkdir /srv/bulk; sync; mount /srv/bulk; luc pool add bulk /srv/bulk"""
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
BOARD = "cat /sys/class/dmi/id/product_uuid"


def write(server: Server, name: str, text: str) -> None:
    server.sh(f"printf %s {shlex.quote(text)} >{name}")


def guest(server: Server, vm: str, line: str) -> str:
    return server.sh(f"luc exec --timeout 600 {vm} {shlex.quote(line)}")


def booted(server: Server, vm: str) -> None:
    """Wait for the guest's agent. Asking libvirt is cheap, where each luc takes a second of the server."""
    connected = f"virsh dumpxml {vm} 2>/dev/null | grep -q \"guest_agent.0' state='connected\""
    server.sh(f"until {connected}; do sleep 1; done")


def echoes(server: Server, port: int) -> None:
    """Wait until a client outside gets back what it sends to a published port."""
    answers = partial(is_echoed, server.rack.outside, server.address, port, timeout_s=60.0)
    wait_until(answers, PATIENCE_S, f"an echo at port {port}", poll_s=3.0)


def denials(server: Server) -> str:
    return server.sh("journalctl -q --no-pager --grep 'apparmor=.DENIED' || true")


def test_the_server_becomes_a_cluster(h1: Server) -> None:
    assert "luc join " in h1.sh("luc init")


def test_the_readme_s_lines_lead_to_a_vm_under_kvm_and_apparmor(h1: Server) -> None:
    h1.sh("luc image import debian.qcow2 --name debian")
    h1.sh("luc launch debian web --publish 443")
    xml = h1.sh("virsh dumpxml web.web")
    assert xml.startswith("<domain type='kvm'")
    assert h1.sh("cat /proc/$(cat /run/libvirt/qemu/web.web.pid)/attr/current").endswith("(enforce)")
    booted(h1, "web.web")
    guest(h1, "web", "cloud-init status --wait; systemd-run systemd-socket-activate -l 443 -a --inetd cat")
    echoes(h1, 443)
    assert h1.sh("luc ssh debian@web hostname").endswith("web")


def test_the_power_button_shuts_debian_down(h1: Server) -> None:
    assert "cut" not in h1.sh("luc stop web 2>&1")
    assert "reboot: Power down" in h1.sh("tail -n 5 /var/lib/luc/console/web.web.log")


def test_the_doctor_finds_nothing(h1: Server) -> None:
    found = {finding["check"]: finding for finding in json.loads(h1.sh("luc doctor -o json"))}
    assert found["kvm"]["text"] == "a test guest ran with KVM"
    # The server has no time server, and its drive is as fast as a busy machine emulates it.
    assert {check for check, finding in found.items() if finding["status"] != "ok"} <= {"clock", "slow-drive"}


def test_a_file_of_several_vms_runs_also_on_the_machine_for_windows(h1: Server) -> None:
    h1.sh("luc image import mini.qcow2 --name mini")
    write(h1, "shop.luc", WINDOWS)
    h1.sh("luc run shop.luc")
    assert "hv-relaxed=on" in h1.sh("tr '\\0' ' ' </proc/$(cat /run/libvirt/qemu/shop.web1.pid)/cmdline")
    echoes(h1, 7)
    h1.sh("luc suspend shop; luc resume shop")
    echoes(h1, 7)
    h1.sh("luc rm shop --yes")


def test_uefi_with_a_tpm_and_dhclient_over_vhost(h1: Server) -> None:
    h1.sh("luc image import uefi.qcow2 --name uefi")
    h1.sh(ADD_POOL)
    write(h1, "vault.luc", VAULT.format(cpu=2))
    h1.sh("luc run vault.luc")
    assert "vhost-" in h1.sh("cat /proc/$(cat /run/libvirt/qemu/vault.db.pid)/task/*/comm | sort -u")
    booted(h1, "vault.db")
    guest(h1, "db", f"{SEAL} && efibootmgr -q --create-only -b 7777 --disk /dev/vda --label mine")
    asked = "modprobe virtio_net; dhclient -1 $(ls /sys/class/net | grep ^e) >/dev/null 2>&1; ip address"
    assert re.search(r"mtu 1450.*inet 10\.9\.0\.2/24", guest(h1, "db", asked), re.DOTALL)
    guest(h1, "db", f"ping -c 1 {h1.address.rpartition('.')[0]}.254")


def test_a_running_guest_gets_more_cpus_and_a_disk(h1: Server) -> None:
    write(h1, "vault.luc", VAULT.format(cpu=3) + DATA)
    h1.sh("luc apply vault.luc --yes")
    online = "cd /sys/devices/system/cpu; until [ -e cpu2/online ]; do sleep 1; done; echo 1 >cpu2/online"
    sockets = "cat cpu?/topology/physical_package_id"
    assert guest(h1, "db", f"{online}; {sockets}").split() == ["0", "0", "0"]
    guest(h1, "db", "until [ -e /dev/vdb ]; do sleep 1; done; echo orders | dd of=/dev/vdb conv=fsync")


def test_it_sleeps_and_is_restored_without_another_boot(h1: Server) -> None:
    question = f"echo 1 >/proc/sys/vm/drop_caches; cat /note; {BOOT_ID}; {UNSEAL}; nproc"
    answer = guest(h1, "db", f"echo before >/note; sync; {question}")
    h1.sh("luc suspend vault; luc resume vault")
    assert guest(h1, "db", question) == answer
    h1.sh("luc checkpoint vault --memory")
    guest(h1, "db", "echo after >/note; sync")
    h1.sh("luc restore vault --yes")
    assert guest(h1, "db", question) == answer


def test_it_stops_and_starts_with_all_that_it_had(h1: Server) -> None:
    question = f"cat /note; head -c 6 /dev/vdb; echo; {BOARD}; {UNSEAL}; efibootmgr | grep -o mine"
    answer, boot = guest(h1, "db", question), guest(h1, "db", BOOT_ID)
    h1.sh("luc stop vault; luc start vault")
    booted(h1, "vault.db")
    assert guest(h1, "db", question) == answer
    assert guest(h1, "db", BOOT_ID) != boot


def test_a_power_cut_loses_nothing_that_the_guest_has_flushed(h1: Server) -> None:
    assert denials(h1) == ""
    question = f"sha256sum /flushed; head -c 6 /dev/vdb; echo; {BOARD}; {UNSEAL}"
    answer = guest(h1, "db", f"head -c 8M /dev/urandom >/flushed; sync; {question}")
    h1.cut()
    h1.boot()
    booted(h1, "vault.db")
    assert guest(h1, "db", question) == answer


def test_apparmor_denied_nothing(h1: Server) -> None:
    assert h1.sh("journalctl -q --grep 'apparmor=.STATUS.*libvirt-' | wc -l") != "0", "it logs elsewhere"
    assert denials(h1) == ""


def test_a_guest_moves_to_a_second_server(h1: Server) -> None:
    h2 = h1.rack.servers[1]
    h2.boot()
    join = h1.sh("luc invite").splitlines()[-1]
    h2.sh(f"date -s @{h1.sh('date +%s')}; {join}")
    h2.sh(f"{ADD_POOL} --host h2")
    question = f"echo 1 >/proc/sys/vm/drop_caches; sha256sum /flushed; {BOOT_ID}; {UNSEAL}"
    answer = guest(h1, "db", question)
    h1.sh("luc migrate vault.db h2")
    assert h2.sh("virsh dumpxml vault.db").startswith("<domain type='kvm'")
    assert guest(h2, "db", question) == answer
    assert denials(h1) == denials(h2) == ""
