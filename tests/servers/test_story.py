"""Three stock servers become one system, and stay it: the tests follow each other on the same machines."""

from __future__ import annotations

import re
import time
from functools import partial

import pytest
from machines import NETWORK

from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures

VE = """
[ve]
name = "shop"
image = "debian"

[[vm]]
name = "web"
count = 3
memory_mib = 96
workload = "tick+cpu:5"

[[vm]]
name = "db"
count = 3
memory_mib = 96
workload = "tick"

[constraints]
plasma = "spread(web[1..2]); spread(db[1..2]);"

[reliability]
restart = "on-failure"

[network]
uplink = true

[[publish]]
port = 7
to = "web"

[cloud-init]
user_data = "#cloud-config\\npassword: hunter2"
"""
VMS = [f"shop.{tier}{number}" for tier in ("web", "db") for number in (1, 2, 3)]


def test_five_commands_lead_from_three_servers_to_a_running_ve(servers: Servers) -> None:
    (servers.machines["h1"].root / "root/web.luc").write_text(VE)
    servers.watch(VMS)
    began_s = time.monotonic()
    join = servers.init("h1")
    for name in ("h2", "h3"):
        servers.luc(name, *join)
    servers.luc("h1", "image", "import", "debian.qcow2", "--name", "debian")
    servers.luc("h1", "run", "web.luc")
    figures.append(f"from three servers to a VE of 6 VMs: {time.monotonic() - began_s:.0f} s, 5 commands")
    assert set(servers.where("h3").values()) == {"h1", "h2", "h3"}
    servers.wait_calm()
    # Containers share this machine's clock, and some machines have no KVM.
    servers.wait(lambda: servers.troubles("h2") <= {"kvm", "clock"}, "a doctor that finds nothing", "h2")
    for check in ("nftables", "devices", "start"):
        assert re.search(rf"^h2 +{check} +ok", servers.luc("h2", "doctor"), re.MULTILINE)


def test_a_client_reaches_the_published_port_at_every_server(servers: Servers) -> None:
    for machine in servers.machines.values():
        wait_until(partial(servers.echoes, machine.address, 7), PATIENCE_S, f"an echo at {machine.name}")


def test_one_command_launches_a_vm_that_reaches_the_outside_and_is_reached(servers: Servers) -> None:
    servers.luc("h2", "launch", "debian", "one", "--memory", "128m", "--publish", "2007:7")
    wait_until(partial(servers.echoes, servers.machines["h3"].address, 2007), PATIENCE_S, "an echo of one")
    assert "1 packets received" in servers.luc("h1", "exec", "one", "--", "ping", "-c1", f"{NETWORK}.254")
    servers.luc("h3", "rm", "one", "--yes")


def test_debians_own_etcd_is_off_unless_somebody_uses_it(servers: Servers) -> None:
    h3, state = servers.machines["h3"], "systemctl is-enabled etcd; systemctl is-active etcd; true"
    assert h3.sh(state).split() == ["disabled", "inactive"]
    again = "/var/lib/dpkg/info/luc.postinst configure 0.1.0 >/dev/null"
    # The package of an earlier release left it on.
    assert h3.sh(f"systemctl -q enable --now etcd; {again}; {state}").split() == ["disabled", "inactive"]
    use = "urllib.request.urlopen('http://localhost:2379/v3/kv/put', json.dumps({'key': 'YQ=='}).encode())"
    h3.sh(f'systemctl -q enable --now etcd; python3 -c "import json, urllib.request; {use}"')
    assert h3.sh(f"{again}; {state}").split() == ["enabled", "active"]
    h3.sh("systemctl disable --now etcd")
    servers.wait_calm()


def test_nothing_is_to_be_read_on_the_wire(servers: Servers) -> None:
    """A VM moves, and a host is invited, while somebody listens on the switch."""
    with servers.listening() as capture:
        vm, node = "shop.web3", servers.where()["shop.web3"]
        other = next(name for name in servers.machines if name != node)
        token = servers.luc("h1", "invite").split()[-1]
        servers.luc("h1", "migrate", vm, other)
    heard = capture.read_bytes()
    assert len(heard) > 20e6, "the memory of the guest is not in the capture"
    # What the guest's console says, and what its kernel begins with, is all over its memory.
    for secret in (b"lucos-guest up", b"Linux version", b"tick 10 uptime", token.encode()):
        assert secret not in heard
    assert servers.where()[vm] == other
    servers.wait_calm()
    assert not servers.observer.ran_twice


_AS_NOBODY = """
find /var/lib/luc /run/luc /etc/luc /run/libvirt/luc > /tmp/paths 2>/dev/null
chmod 644 /tmp/paths
setpriv --reuid nobody --regid nogroup --clear-groups bash <<'END'
luc ps 2>&1 | head -n 1
qemu-nbd --list --socket=/run/luc/disks.sock 2>&1
wc -l < /tmp/paths
while read -r path; do if [ -r "$path" ]; then echo "$path"; fi; done < /tmp/paths
for vm in $(virsh -r -c qemu:///system list --name); do virsh -r -c qemu:///system dumpxml "$vm"; done
END
"""


def test_a_local_user_reads_nothing_of_vms(servers: Servers) -> None:
    """Neither in folders, also by guessing names, nor in what libvirt shows to everybody."""
    shown = ""
    for machine in servers.machines.values():
        asked, disks, files, said = machine.sh(_AS_NOBODY).split("\n", 3)
        assert "Permission denied" in asked
        assert "Permission denied" in disks
        assert int(files) > 30
        assert said.startswith("<domain") or not said, said[:1000]  # a server may have no VM
        shown += said
    assert "<name>shop." in shown
    assert "hunter2" not in shown


@pytest.mark.parametrize("verb", ["reload", "restart", "kill --kill-whom=main --signal=KILL"])
def test_guests_keep_their_disks_when_systemd_replaces_the_disk_service(servers: Servers, verb: str) -> None:
    boots, machine = servers.boots(), servers.machines[servers.where()["shop.db1"]]
    pid, word = "systemctl show -P MainPID luc-disks", verb.split()[0]
    before = machine.sh(pid)
    write = "dd of=/dev/vda bs=4k conv=sync oflag=direct"
    servers.luc("h1", "exec", "shop.db1", f"'echo before-{word} | {write} seek=12288'")
    machine.sh(f"systemctl {verb} luc-disks")
    wait_until(lambda: machine.sh(pid) not in (before, "0\n"), PATIENCE_S, "another disk service")
    read = "dd if=/dev/vda bs=4k iflag=direct skip=12288 count=2"
    again = f"'echo after-{word} | {write} conv=sync,fsync seek=12289 && {read}'"
    said = servers.luc("h1", "exec", f"--timeout {PATIENCE_S:.0f}", "shop.db1", again)
    assert re.findall(rf"(\w+)-{word}", said) == ["before", "after"]
    servers.wait_calm()
    assert servers.boots() == boots


def test_a_drained_server_is_empty(servers: Servers) -> None:
    boots = servers.boots()
    servers.luc("h1", "node", "drain", "h2")
    assert "h2" not in servers.where().values()
    servers.luc("h1", "node", "undrain", "h2")
    servers.wait_calm()
    assert servers.boots() == boots


def test_an_overloaded_server_hands_vms_to_its_neighbours(servers: Servers) -> None:
    boots, nodes = servers.boots(), list(servers.where().values())
    busy = max(nodes, key=nodes.count)
    there = [vm for vm, node in servers.where().items() if node == busy]

    def load(workload: str) -> None:
        for vm in there:
            servers.luc("h1", "load", vm, workload)

    def one_left() -> bool:
        return any(node != busy for vm, node in servers.where().items() if vm in there)

    # The machines share their cores. A guest that waits for one wants all of it, also on a neighbour.
    for name in sorted(servers.machines, key=lambda name: name == busy):
        servers.offer_cpus(name, 0.5 if name == busy else 2 * len(VMS))
    servers.wait_calm()
    load("tick+cpu:40")
    try:
        servers.wait(one_left, f"a VM leaving {busy}")
    finally:
        load("tick")
    servers.wait_calm()
    servers.offer_cpus(busy, 2 * len(VMS))
    servers.wait_calm()
    assert "partition.solved" in servers.luc(busy, "events")
    assert servers.boots() == boots


@pytest.mark.parametrize("name", ["h3", "h1"])
def test_a_server_is_upgraded_and_rebooted_and_no_guest_begins_again(servers: Servers, name: str) -> None:
    boots, began_s = servers.boots(), time.time()
    package = servers.machines[name].sh("ls ./luc_*.deb").strip()
    servers.machines[name].sh(f"apt-get install -qqy --reinstall {package}")
    servers.wait_calm()
    assert servers.boots() == boots
    silence_s = max(servers.observer.silence_s(vm, began_s) for vm in VMS)
    figures.append(f"package of {name} installed again: guests were silent for {silence_s:.1f} s at most")
    began_s = time.time()
    took_s = servers.machines[name].reboot()
    servers.wait_calm()
    silence_s = max(servers.observer.silence_s(vm, began_s) for vm in VMS)
    figures.append(f"{name} rebooted in {took_s:.0f} s; guests were silent for {silence_s:.1f} s at most")
    assert servers.boots() == boots
    assert not servers.observer.ran_twice


def test_the_first_server_loses_power_and_its_vms_run_elsewhere(servers: Servers) -> None:
    lost = ["shop.web3", "shop.db3"]
    servers.wait_calm("h2")  # it may not know yet that h1 is back from its reboot
    for vm in lost:
        if servers.where()[vm] != "h1":
            servers.luc("h2", "migrate", vm, "h1")
    servers.wait_calm()
    cut_s = time.time()
    servers.machines["h1"].cut()

    def run_again() -> bool:
        last = {vm: servers.observer.last(vm) for vm in lost}
        return all(stamp and stamp.host != "h1" and stamp.at_s > cut_s for stamp in last.values())

    wait_until(run_again, PATIENCE_S, f"{', '.join(lost)} running elsewhere")
    silence_s = max(servers.observer.silence_s(vm, cut_s) for vm in VMS)
    figures.append(f"h1 lost power: its VMs were silent for {silence_s:.1f} s at most")
    assert "shop" in servers.luc("h2", "ve", "ls")
    servers.luc("h3", "kill", "shop.db1", "--yes")
    servers.machines["h1"].start()
    servers.machines["h1"].wait()
    servers.vms.remove("shop.db1")
    servers.wait_calm("h2")
    assert not servers.observer.ran_twice
    servers.luc("h1", "stop", "shop")
    servers.wait(lambda: not servers.ps(), "shop ended")
