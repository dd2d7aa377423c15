"""Certificates and keys renew themselves on three stock servers, under guests that count."""

from __future__ import annotations

import time

from cryptography import x509
from test_strangers import line_to_join, statuses

from lucos.api import requests
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures

VE = """\
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "db"
count = 2
memory_mib = 96
workload = "tick"

[constraints]
plasma = "spread(db[1..2]);"

[reliability]
restart = "on-failure"
"""
VMS = ["shop.db1", "shop.db2"]
# Gives the host's key a certificate that ends in so many seconds.
SHORTEN = """/opt/luc/bin/python - <<'END'
from pathlib import Path
from lucos.agent.cluster import pki
folder, pki.HOST_DAYS = Path("/etc/luc"), {left_s} / 86400
(key,) = pki.read_keys((folder / "host.key").read_bytes())
(folder / "host.pem").write_bytes(pki.sign_request(folder, key.public_key(), "{host}", ["10.77.0.{host[1]}"]))
END"""


def file_of(servers: Servers, host: str, name: str) -> bytes:
    return (servers.machines[host].root / "etc/luc" / name).read_bytes()


def left_s(servers: Servers, host: str) -> float:
    certificate = x509.load_pem_x509_certificate(file_of(servers, host, "host.pem"))
    return certificate.not_valid_after_utc.timestamp() - time.time()


def check_unseen(servers: Servers, what: str, since_s: float, boots: dict[str, str]) -> None:
    silence_s = max(servers.observer.silence_s(vm, since_s) for vm in VMS)
    figures.append(f"{what}: {time.time() - since_s:.0f} s; guests were silent for {silence_s:.1f} s at most")
    assert servers.boots() == boots
    assert "lease.lost" not in servers.luc("h1", "events", "--limit", "1000")


def move_both(servers: Servers) -> None:
    """This needs new connections of agents and of disk services."""
    for vm in VMS:
        (free,) = {*servers.machines} - {*servers.where().values()}
        servers.luc("h1", "migrate", vm, free)


def test_three_servers_keep_the_registry_and_run_guests(servers: Servers) -> None:
    servers.set_up()
    (servers.machines["h1"].root / "root/shop.luc").write_text(VE)
    servers.watch(VMS)
    servers.luc("h1", "run", "shop.luc")
    servers.wait_calm()
    wait_until(lambda: "registry" not in servers.troubles("h1"), PATIENCE_S, "a whole registry")
    for machine in servers.machines.values():
        wait_until((machine.root / "etc/luc/ca.key").exists, PATIENCE_S, "the authority's key")


def test_certificates_with_two_minutes_left_renew_unseen(servers: Servers) -> None:
    began_s, boots = time.time(), servers.boots()
    keys = {host: file_of(servers, host, "host.key") for host in servers.machines}
    for host, machine in servers.machines.items():
        # Without ca.key, h3 has to ask another host.
        machine.sh(SHORTEN.format(host=host, left_s=120) + ("\nrm /etc/luc/ca.key" if host == "h3" else ""))
    wait_until(lambda: all(left_s(servers, host) > 3600 for host in keys), PATIENCE_S, "new certificates")
    assert all(file_of(servers, host, "host.key") != key for host, key in keys.items())
    check_unseen(servers, "three certificates renewed", began_s, boots)


def test_the_authority_and_the_key_of_membership_change_unseen(servers: Servers) -> None:
    began_s, boots = time.time(), servers.boots()
    old = {name: file_of(servers, "h1", name) for name in ("ca.pem", "ca.key", "keyring")}
    assert "none accepts the old ones" in servers.luc("h2", "keys", "renew", "--authority")
    check_unseen(servers, "luc keys renew --authority", began_s, boots)
    for name, before in old.items():
        (now,) = {file_of(servers, host, name) for host in servers.machines}
        assert before.strip() not in now
    move_both(servers)
    events = servers.luc("h1", "events", "--limit", "1000")
    assert "member.dead" not in events[events.rindex("the authority changes: hosts accept") :]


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
    assert "then luc join here" in h3.sh("luc doctor || true")
    assert "it has a new certificate now" in servers.luc("h3", *line_to_join(servers))
    wait_until(
        lambda: not servers.client("h1").call(requests.Keys()).changing, PATIENCE_S, "the change's end"
    )


def test_a_removed_host_that_kept_the_registry_has_no_key_that_works(servers: Servers) -> None:
    h3, boots = servers.machines["h3"], servers.boots()
    wait_until((h3.root / "etc/luc/ca.key").exists, PATIENCE_S, "the authority's key")
    stolen = {name: file_of(servers, "h3", name) for name in ("ca.key", "keyring")}
    h3.cut()
    wait_until(lambda: statuses(servers)["h3"] == "dead", PATIENCE_S, "the death of h3")
    began_s = time.time()
    assert "all keys have changed" in servers.luc("h1", "node", "remove", "h3", "--yes")
    check_unseen(servers, "luc node remove", began_s, boots)
    for host in ("h1", "h2"):
        assert all(secret.strip() not in file_of(servers, host, name) for name, secret in stolen.items())
        assert file_of(servers, host, "ca.pem").count(b"BEGIN") == 1
    h3.start()
    h3.wait()
    wait_until(lambda: "was removed from its LUC" in h3.sh("luc ps 2>&1 || true"), PATIENCE_S, "its notice")
    assert not servers.observer.ran_twice
