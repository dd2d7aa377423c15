"""Certificates and keys renew themselves on one, two and three stock servers, under guests that count."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import inf
from pathlib import Path
from threading import Event

from cryptography import x509
from machines import Machine
from test_strangers import line_to_join, statuses

from lucos.api import requests
from lucos.hypervisors import watchdog
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures, write_guest_disk

VE = """\
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "db"
count = 2
memory_mib = 96
workload = "tick"

[reliability]
restart = "on-failure"
"""
VMS = ["shop.db1", "shop.db2"]
# Gives the host's key a certificate that ends in so many seconds.
SHORTEN = """/opt/luc/bin/python - <<'END'
from pathlib import Path
from lucos.cluster import pki
folder, pki.HOST_DAYS = Path("/etc/luc"), {left_s} / 86400
(key,) = pki.read_keys((folder / "host.key").read_bytes())
(folder / "host.pem").write_bytes(pki.sign_request(folder, key.public_key(), "{host}", ["10.77.0.{host[1]}"]))
END"""
# Prints the TLS ports of h1 and h2 that let this host in: with its certificate, and with one that it signs.
KNOCK = """/opt/luc/bin/python - <<'END'
import shutil, socket, ssl, tempfile
from pathlib import Path
from lucos.cluster import pki
with tempfile.TemporaryDirectory() as folder:
    for name in ("ca.pem", "ca.key"):
        shutil.copy(f"/etc/luc/{name}", folder)
    signed = pki.issue_certificate(Path(folder), "h4", ["10.77.0.3"])
    for pair in ("/etc/luc/host.pem", "/etc/luc/host.key"), signed:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["h2", "http/1.1"])
        context.load_cert_chain(*pair)
        for place in [(f"10.77.0.{host}", port) for host in (1, 2) for port in (7410, 7412, 7414, 7415)]:
            with socket.create_connection(place) as plain:
                try:
                    with context.wrap_socket(plain) as connection:
                        connection.settimeout(1.0)  # in TLS 1.3 a refusal comes after the handshake
                        let_in = connection.recv(1)
                except OSError as error:
                    let_in = isinstance(error, TimeoutError)
            if let_in:
                print(*place)
END"""


def file_of(servers: Servers, host: str, name: str) -> bytes:
    return (servers.machines[host].root / "etc/luc" / name).read_bytes()


def left_s(servers: Servers, host: str) -> float:
    certificate = x509.load_pem_x509_certificate(file_of(servers, host, "host.pem"))
    return certificate.not_valid_after_utc.timestamp() - time.time()


def least_lease_s(guards: list[Path], over: Event) -> float:
    """How near the watchdogs come to freezing a VM."""
    least_s = inf
    while not over.wait(0.05):
        for until_s, vms in map(watchdog.read, guards):
            least_s = min(least_s, until_s - watchdog.since_boot_s() if vms else inf)
    return least_s


@contextmanager
def unseen(servers: Servers, what: str) -> Iterator[None]:
    """No guest is frozen or restarted meanwhile."""
    began_s, boots, over = time.time(), servers.boots(), Event()
    hosts = {*servers.where().values()}
    guards = [Path(f"/proc/{servers.machines[it].init}/cwd/run/luc/guard") for it in hosts]
    with ThreadPoolExecutor(1) as thread:
        watched = thread.submit(least_lease_s, guards, over)
        try:
            yield
        finally:
            over.set()
    silence_s = max(servers.observer.silence_s(vm, began_s) for vm in VMS)
    figures.append(
        f"{what}: {time.time() - began_s:.0f} s; guests were silent for {silence_s:.1f} s at most, "
        f"and leases had {watched.result():.1f} s left at least"
    )
    assert 0 < watched.result() < inf
    assert servers.boots() == boots
    assert "lease.lost" not in servers.luc("h1", "events", "--limit", "1000")


def move_both(servers: Servers) -> None:
    """This needs new connections of agents and of disk services."""
    for vm in VMS:
        servers.luc("h1", "migrate", vm, min({*servers.machines} - {*servers.where().values()}))


def wait_for_the_authority(servers: Servers, host: str) -> None:
    wait_until((servers.machines[host].root / "etc/luc/ca.key").exists, PATIENCE_S, "the authority's key")


def wait_for_its_notice(host: Machine) -> None:
    wait_until(
        lambda: "was removed from its cluster" in host.sh("luc ps 2>&1 || true"), PATIENCE_S, "its notice"
    )


def test_the_only_host_changes_its_authority_unseen(servers: Servers) -> None:
    root = servers.machines["h1"].root / "root"
    write_guest_disk(root / "mini.qcow2")
    (root / "shop.luc").write_text(VE)
    servers.init("h1")
    servers.luc("h1", "image", "import", "mini.qcow2", "--name", "mini")
    servers.watch(VMS)
    servers.luc("h1", "run", "shop.luc")
    servers.wait_calm(hosts=1)
    with unseen(servers, "one host changed the authority"):
        assert "none accepts the old ones" in servers.luc("h1", "keys", "renew", "--authority")


def test_two_hosts_with_one_voter_change_their_authority_unseen(servers: Servers) -> None:
    servers.luc("h2", *line_to_join(servers))
    wait_for_the_authority(servers, "h2")
    servers.luc("h1", "migrate", VMS[1], "h2")
    servers.wait_calm(hosts=2)
    with unseen(servers, "two hosts changed the authority"):
        assert "none accepts the old ones" in servers.luc("h2", "keys", "renew", "--authority")


def test_a_third_host_joins_at_another_site(servers: Servers) -> None:
    servers.luc("h3", *line_to_join(servers), "--site", "far")
    servers.wait_calm()
    wait_for_the_authority(servers, "h3")
    wait_until(lambda: "registry" not in servers.troubles("h1"), PATIENCE_S, "a whole registry")


def test_certificates_with_two_minutes_left_renew_unseen(servers: Servers) -> None:
    keys = {host: file_of(servers, host, "host.key") for host in servers.machines}
    with unseen(servers, "three certificates renewed"):
        for host, machine in servers.machines.items():
            # Without ca.key, h3 has to ask another host.
            machine.sh(
                SHORTEN.format(host=host, left_s=120) + ("\nrm /etc/luc/ca.key" if host == "h3" else "")
            )
        wait_until(lambda: all(left_s(servers, host) > 3600 for host in keys), PATIENCE_S, "new certificates")
    assert all(file_of(servers, host, "host.key") != key for host, key in keys.items())


def test_the_authority_and_the_key_of_membership_change_unseen(servers: Servers) -> None:
    old = {name: file_of(servers, "h1", name) for name in ("ca.pem", "ca.key", "keyring")}
    servers.luc("h1", "web", "enable")
    laptop = servers.machines["h1"]
    laptop.sh("luc token create laptop | luc login 10.77.0.3")
    with unseen(servers, "three hosts changed the authority"):
        said = servers.luc("h2", "keys", "renew", "--authority")
    assert "none accepts the old ones" in said
    assert "as token:laptop" in laptop.sh(said[said.rindex("luc login") :].splitlines()[0])
    laptop.sh("luc web ca >~/web-ca.pem")
    laptop.sh("luc token create browser | luc login 10.77.0.2 --ca ~/web-ca.pem")
    laptop.sh("luc logout && luc web disable")
    for name, before in old.items():
        (now,) = {file_of(servers, host, name) for host in servers.machines}
        assert before.strip() not in now
    move_both(servers)
    events = servers.luc("h1", "events", "--limit", "1000")
    assert "member.dead" not in events[events.rindex("the CA changes: hosts accept") :]


def test_a_host_that_is_off_holds_a_change_up_and_comes_back_after_its_certificate_ended(
    servers: Servers,
) -> None:
    h3 = servers.machines["h3"]
    servers.luc("h1", "node", "drain", "h3")
    h3.sh("systemctl stop luc-agent")
    h3.sh(SHORTEN.format(host="h3", left_s=-60) + "\nrm /etc/luc/ca.key")
    assert "waits for h3" in servers.refused("h1", "keys", "renew")
    assert "h3 holds that up" in servers.machines["h1"].sh("luc doctor || true")
    h3.sh("systemctl start luc-agent")
    assert "then luc cluster join here" in h3.sh("luc doctor || true")
    assert "it has a new certificate now" in servers.luc("h3", *line_to_join(servers))
    wait_until(
        lambda: not servers.client("h1").call(requests.Keys()).changing, PATIENCE_S, "the change's end"
    )


def test_a_removed_host_that_kept_the_registry_has_no_key_that_works(servers: Servers) -> None:
    h1, h2, h3 = servers.machines.values()

    def tunnels() -> list[bool]:
        return [h3.address in host.sh("wg show all allowed-ips") for host in (h1, h2)]

    wait_for_the_authority(servers, "h3")
    wait_until(lambda: all(tunnels()), PATIENCE_S, "WireGuard to h3")
    assert len(h3.sh(KNOCK).splitlines()) == 16
    h1.sh("mkdir /srv/backups && luc backup target add nas /srv/backups")
    known = {name: file_of(servers, "h3", name) for name in ("ca.key", "keyring")}
    with unseen(servers, "a power cut of h3, and luc host rm"):
        h3.cut()
        wait_until(lambda: statuses(servers)["h3"] == "dead", PATIENCE_S, "the death of h3")
        said = servers.luc("h1", "node", "remove", "h3", "--yes")
    assert "all keys have changed" in said
    assert "backup target nas: close /srv/backups to the host" in said
    for host in ("h1", "h2"):
        assert all(secret.strip() not in file_of(servers, host, name) for name, secret in known.items())
        assert file_of(servers, host, "ca.pem").count(b"BEGIN") == 1

    with unseen(servers, "h3 came back"):
        h3.start()
        h3.wait()
        wait_for_its_notice(h3)
        wait_for_the_authority(servers, "h2")  # it has given up its vote, and keeps a copy
        wait_until(lambda: not h3.sh(KNOCK), PATIENCE_S, "a refusal at each port")
    assert statuses(servers).get("h3") != "alive"
    assert not any(tunnels())
    assert not servers.observer.ran_twice


def test_the_removed_host_joins_again(servers: Servers) -> None:
    servers.luc("h3", "leave", "--yes")
    servers.luc("h3", *line_to_join(servers))
    servers.wait_calm()
    servers.luc("h1", "migrate", VMS[0], "h3")


def test_removed_hosts_that_come_back_with_a_majority_of_the_old_registry_stop(servers: Servers) -> None:
    """With other keys they meet nobody, and would take the host that went on for lost."""
    lost = servers.machines["h1"], servers.machines["h3"]
    for vm, host in servers.where().items():
        if host != "h2":
            servers.luc("h2", "migrate", vm, "h2")
    wait_until(lambda: "registry" not in servers.troubles("h1"), PATIENCE_S, "a whole registry")
    for machine in lost:
        machine.cut()
    servers.luc("h2", "recover", "--yes")
    servers.wait_calm("h2", hosts=1)
    assert "the change waits for h3" in servers.luc("h2", "node", "remove", "h1", "--yes")
    assert "all keys have changed" in servers.luc("h2", "node", "remove", "h3", "--yes")
    for machine in lost:
        machine.start()
    for machine in lost:
        machine.wait()
        wait_for_its_notice(machine)
        assert not machine.sh("virsh -q list").strip()
    assert not servers.observer.ran_twice
