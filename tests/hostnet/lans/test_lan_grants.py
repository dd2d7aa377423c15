"""Grants of LAN NICs, tested with real frames between the test's own namespaces."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import run_apart


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")
def test_the_filter_reports_its_drops_and_passes_exactly_what_is_granted():
    run_apart(__file__)


if __name__ == "__main__":
    import asyncio
    import socket
    import struct
    import subprocess
    from contextlib import ExitStack

    from hostnet.namespaces import ip, machine, reaches, within
    from lucos.actors.links import Station
    from lucos.hostnet.firewall.allow_rules import lan_access_rules
    from lucos.hostnet.firewall.lan_filter import drops, lan_rules
    from lucos.hostnet.stations import announce, stations_behind
    from lucos.hostnet.taps import lan_tap, link_local
    from lucos.lab.processes import PATIENCE_S
    from lucos.model import LanLink, VmSpec, lan_mac
    from lucos.model.vm.lan_filter import explain_drops
    from lucos.networks.lans import on_lans

    MAC, VRRP, PEER = lan_mac(1), "00:00:5e:00:01:07", "52:54:00:00:00:01"
    PACKET_AUXDATA = 263, 8

    def grant(allow=None, **grants):
        link = LanLink("office", "192.0.2.50/24", mac=MAC, **grants)
        spec = VmSpec("net.gw", "net", "", lan=link, lan_allow=allow)
        rules = lan_rules(on_lans(spec)) + lan_access_rules(on_lans(spec))
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
        return spec

    def advice(spec):
        found = explain_drops(spec, asyncio.run(drops([MAC])))
        return {(drop.kind, drop.source): drop.command.rpartition(",")[2] for drop in found}

    def frame(*tags, mac=MAC, source="192.0.2.50", port=9, kind=0x0800):
        head = b"\xff" * 6 + bytes.fromhex(mac.replace(":", ""))
        head += b"".join(struct.pack("!HH", 0x8100, tag) for tag in tags)
        packet = struct.pack("!BxH4xBB2x4s4s", 0x45, 32, 64, 17, socket.inet_aton(source), b"\xff" * 4)
        checksum = struct.pack("!H", -int.from_bytes(packet, "big") % 0xFFFF)
        udp = struct.pack("!HHH2x", port, port, 12)
        return head + struct.pack("!H", kind) + packet[:10] + checksum + packet[12:] + udp

    def wire(stack, pid):
        with within(pid):
            opened = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
            opened.bind(("eth0", 3))
        opened.setsockopt(*PACKET_AUXDATA, 1)
        opened.settimeout(PATIENCE_S)
        return opened

    def passes(sender, receiver, sent):
        sender.send(sent + b"test")
        sender.send(frame(mac=sender.getsockname()[4].hex(":"), kind=0x8035) + b"last")
        return b"test" in list(iter(lambda: receiver.recv(2000)[-4:], b"last"))

    def main(stack):
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # keeps frames in order
        ip("link add lucl-office type bridge forward_delay 0 mcast_snooping 0\nlink set lucl-office up\n")
        peer, guest = machine(stack, "eth1", "192.0.2.1/24"), machine(stack, lan_tap(MAC), "192.0.2.50/24")
        for pid, mac, end in ((peer, PEER, 1), (guest, MAC, 9)):
            ip(f"link set eth0 address {mac}\naddress flush dev eth0 scope link\n", pid)
            for address in (link_local(mac), f"2001:db8::{end}"):
                ip(f"address add {address}/64 dev eth0 nodad\n", pid)
        ip("address add 192.0.2.9/24 dev eth0\n", guest)
        ip(f"link set eth1 master lucl-office\nlink set {lan_tap(MAC)} master lucl-office\n")
        inside, outside = wire(stack, guest), wire(stack, peer)
        frames = {
            "own": frame(),
            "routed": frame(source="198.51.100.7"),
            "server": frame(port=67),
            "mac": frame(mac=VRRP),
            "vlan": frame(0x2000 | 21, source="10.0.21.1", port=67),
            "mac in vlan": frame(21, mac=VRRP),
            "other vlan": frame(30),
            "two tags": frame(21, 30),
            "tag 0": frame(0),
        }

        def passing():
            return {name for name, sent in frames.items() if passes(inside, outside, sent)}

        spec = grant()
        assert advice(spec) == {}
        assert passing() == {"own"}
        assert not any(reaches(peer, address) for address in ("192.0.2.9", "2001:db8::9"))
        assert advice(spec) == {
            ("address", "192.0.2.9"): "extra_addresses=192.0.2.9+198.51.100.7+2001:db8::9",
            ("mac", VRRP): "filter=false",
            ("server", "192.0.2.50"): "filter=false",
            ("vlan", "21"): "vlans=21+30",
        }, advice(spec)

        spec = grant(extra_addresses=("192.0.2.9", "198.51.100.0/24", "198.51.100.7", "2001:db8::8/125"))
        ip("neigh flush all\n", peer)
        assert all(reaches(peer, address) for address in ("192.0.2.9", "2001:db8::9"))
        assert passing() == {"own", "routed"}
        assert not passes(inside, outside, frame(source="198.51.101.7"))
        assert ("address", "198.51.101.7") in advice(spec)
        grant(extra_addresses=("0.0.0.0/0", "::/0", "2001:db8::9"), vlans=("21",))
        assert passing() == {"own", "routed", "vlan"}

        grant(vlans=("10", "20-29", "25-26"))
        assert passing() == {"own", "vlan"}
        assert [passes(outside, inside, frame(tag, mac=PEER)) for tag in (10, 30)] == [True, False]
        grant(allow=("udp/53 from 192.0.2.0/24",), vlans=("10",))
        assert passes(outside, inside, frame(10, mac=PEER, kind=0x0806))
        assert [passes(outside, inside, frame(10, mac=PEER, port=port)) for port in (53, 54)] == [True, False]

        grant(filter=False)
        assert passing() == {"own", "routed", "server", "mac"}
        spec = grant(filter=False, vlans=("21",))
        assert frames.keys() - passing() == {"other vlan", "two tags", "tag 0"}
        assert advice(spec) == {("vlan", "30"): "vlans=21+30"}

        stations = asyncio.run(stations_behind([MAC]))
        assert stations == (Station(MAC, VRRP), Station(MAC, VRRP, 21))
        assert passes(outside, inside, frame(mac=VRRP))
        assert not asyncio.run(stations_behind([MAC])), "another router is the master now"
        asyncio.run(announce(stations))
        assert asyncio.run(stations_behind([MAC])) == stations, "the bridge has learnt the new place"
        unannounced = {0, 21}
        while unannounced:
            data, ((_, _, about),), *_ = outside.recvmsg(2000, 100)
            if (data[6:12].hex(":"), data[12:14]) == (VRRP, b"\x80\x35"):
                unannounced.discard(struct.unpack_from("16xH", about)[0])

        grant()
        assert passing() == {"own"}

    with ExitStack() as everything:
        main(everything)
