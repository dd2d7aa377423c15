"""Directory entries through CA rotations, the bounds of the exchange, and what sites survive."""

import asyncio
import os
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from lucos.actors.ports import REGISTRY
from lucos.agent.tables import TABLES
from lucos.api import requests
from lucos.api.answers import NodeRow
from lucos.cluster import pki
from lucos.cluster.renewal import renewer
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.errors import Refused, Unreachable
from lucos.control.federation import summary
from lucos.control.federation.directory import ENTRIES, Cell, endorse, newest, record_name, sign
from lucos.control.federation.service import Sites, change_directory
from lucos.control.roster import Roster, named
from lucos.control.supervisor import ControllerSupervisor
from lucos.model.vefile import VeFile
from lucos.model.vm.exposure import Exposure
from lucos.sites import admission
from lucos.sites.exchange import learn
from lucos.sites.survival import site_rows
from lucos.sites.tls_link import TlsLink
from support.cells import cells, in_loop
from support.registry_hosts import Hosts
from support.waiting import TIMEOUT_S, until


def test_an_entry_follows_from_the_known_key_and_never_goes_back(tmp_path):
    first, second, third, other = (pki.create_key()[0] for _ in range(4))
    cell = Cell("lyon", 7, (), pki.create_authority(tmp_path)[0].read_text(), ("127.0.0.1:7416",), 1)
    old, later = sign(cell, first), replace(cell, version=9)
    new = sign(cell, third, (*old.keys, endorse(first, second), endorse(second, third)))
    assert newest(old, new) == new
    assert newest(new, sign(later, first)) == new
    for known, wrong in (
        (old, sign(later, other)),
        (old, sign(later, other, old.keys)),
        (old, sign(later, other, (*old.keys, endorse(other, other)))),
        (new, sign(later, other, (*old.keys, endorse(first, other)))),
        (old, sign(replace(later, number=8), first)),
        (old, sign(replace(later, addresses=("name:1",)), first)),
    ):
        with pytest.raises(Refused):
            newest(known, wrong)


@pytest.mark.slow
@in_loop
async def test_a_site_rotates_its_ca_twice_without_contact(tmp_path, monkeypatch):
    monkeypatch.setattr(renewer, "HURRIED_S", 3600.0)
    monkeypatch.setattr(renewer, "HURRY_S", 0.1)

    async def name_peer(peer, _request):
        return peer

    async with cells(tmp_path / "cells", "paris") as net, AsyncExitStack() as stack:
        paris, hosts, events = net["paris"], Hosts(tmp_path), []
        stack.push_async_callback(hosts.close)
        host = hosts.add("h4")
        security = replace(host.config.security, keyring=str(pki.create_keyring(tmp_path / "keyring")))
        host.config = replace(host.config, agent=replace(host.config.agent, site="lyon"), security=security)
        await host.begin()
        await host.get("registry")
        host.node, host.roster = "h4", Roster(partial(host.runtime.ask, REGISTRY, timeout_s=10.0), TABLES)
        files, sites = KeyFiles(security), Sites(host, TlsLink)
        stack.push_async_callback(sites.close)
        await host.roster.hold("h4", named(files.certificate().public_key(), host.config.agent.listen))
        await admission.join(host, sites, partial(admission.admit, paris, paris.sites))
        before = files.secrets()
        keys = renewer.Renewer(
            host, host.registry_supervisor, lambda *_: None, lambda *e: events.append(e[0])
        )
        stack.push_async_callback(keys.close)
        ControllerSupervisor(host, print).start(keys)
        for _ in range(2):
            events.clear()
            await keys.ask(authority=True)
            await until(lambda: events.count("keys.changed") == 2, "a new CA and gossip key")
        await keys.close()
        await sites.refresh()

        sites.answer("peer", str, name_peer)
        paris.sites.answer("peer", str, name_peer)
        assert await paris.sites.call("lyon", "peer", "", str) == "paris"
        assert await sites.call("paris", "peer", "", str) == "lyon"
        await paris.sites.save_entries()
        assert len((await ENTRIES.get(paris, record_name(sites.cells["lyon"].number))).keys) == 3
        files.replace_pair(before.certificate, before.key)
        with pytest.raises(Unreachable):
            await sites.call("paris", "peer", "", str)


@in_loop
async def test_only_the_primary_introduces_sites(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        entry = sign(replace(net["lyon"].sites.cells["lyon"], name="nice", number=1), pki.create_key()[0])
        await learn(net["paris"].sites, "lyon", entry)
        await learn(net["lyon"].sites, "paris", entry)
        assert ["nice" in agent.sites.cells for agent in net.values()] == [False, True]


async def cost_of_three_periods(folder, count):
    """One real peer answers for all other cells. Each answer has a new summary, which is the worst case."""
    async with cells(folder, "paris", "lyon") as net:
        paris, cost = net["paris"], Counter()
        lyon, connect, ask = paris.sites.cells["lyon"], paris.sites.link.connect, paris.runtime.ask
        numbers = {f"s{n}": n for n in sorted({*range(1, count)} - {lyon.number})[: count - 2]}
        for name, number in numbers.items():
            entry = sign(replace(lyon, name=name, number=number), pki.create_key()[0])
            await ENTRIES.put(paris, record_name(number), entry)
            await summary.SUMMARIES.put(paris, record_name(number), summary.Received(bytes(400), 0.0))
        await change_directory(paris, lambda copy: replace(copy, numbers=copy.numbers | numbers))
        await paris.sites.refresh()
        await paris.site_controllers["site-exchange"].record_ranges()

        async def counted_connect(_cell):
            cost["connections"] += 1
            return await connect(lyon)

        async def counted_ask(to, question, timeout_s):
            reply = await ask(to, question, timeout_s)
            cost.update(requests=1, bytes=len(msgspec.msgpack.encode((question(0), reply))))
            return reply

        paris.sites.link.connect, paris.runtime.ask = counted_connect, counted_ask
        for _ in range(3):
            await net.exchange("paris")
        return cost


@pytest.mark.slow
@in_loop
async def test_the_exchange_costs_the_same_with_10_and_200_sites(tmp_path):
    few, many = [await cost_of_three_periods(tmp_path / str(count), count) for count in (10, 200)]
    print(few, many)
    assert few["connections"] >= 9
    assert all(many[what] <= 1.1 * few[what] for what in few)


def test_a_large_summary_says_what_it_omits():
    hosts = tuple(NodeRow(os.urandom(60).hex(), "", "alive", "") for _ in range(3000))
    packed = summary.pack(summary.Summary(hosts=hosts))
    assert len(packed) <= summary.PACKED_BYTES_MAX
    assert 0 < len(summary.unpack(packed).hosts) == 3000 - summary.unpack(packed).omitted


@pytest.mark.parametrize(
    ("hosts", "voters", "down", "expected"),
    [
        ("a1", "a1", "", {"a": (False, True, False)}),
        ("a1 a2", "a1", "", {"a": (False, True, False)}),
        ("a1 a2 a3", "a1 a2 a3", "", {"a": (True, True, False)}),
        ("a1 a2 a3", "a1 a2 a3", "a3", {"a": (False, True, False)}),
        ("a1 a2 w1", "a1 a2 w1", "", {"a": (True, True, False)}),
        ("a1 a2 b1", "a1 a2 b1", "", {"a": (True, None, False), "b": (True, False, True)}),
        ("a1 a2", "", "", {"a": (None, None, False)}),
    ],
)
def test_what_sites_survive(hosts, voters, down, expected):
    rows = [NodeRow(host, host[0], "alive", "", witness=host == "w1") for host in hosts.split()]
    found = site_rows(rows, Exposure("", keepers=(*voters.split(),)), {*voters.split()} - {down})
    assert {
        row.name: (row.host_loss.survives, row.uplink_loss.survives, row.site_loss.survives) for row in found
    } == expected


@pytest.mark.slow
@in_loop
async def test_a_full_site_does_not_survive_the_loss_of_a_host(tmp_path):
    vms = "".join(f'[[vm]]\nname = "{name}"\nmemory_mib = 3000\n' for name in "ab")
    async with cells(tmp_path, "paris", hosts=2) as net:
        text = f'[ve]\nname = "shop"\nimage = "mini"\n[reliability]\nrestart = "on-failure"\n{vms}'
        await net["paris"].call(requests.Run(file=VeFile(text)))
        (row,) = await net["paris"].call(requests.SiteLs())
        assert row.host_loss.survives is False
        assert "cannot restart" in row.host_loss.why


@in_loop
async def test_a_cut_is_noticed_while_it_stalls_the_work_after_an_exchange(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        paris, stalled = net["paris"], asyncio.Event()

        async def transfer(_cell):
            stalled.set()
            await asyncio.Event().wait()

        async def is_noticed():
            await paris.site_controllers["site-exchange"].step()
            return (await summary.last_known(paris))["lyon"].failed_s

        await net.exchange()
        paris.sites.on_contact.append(transfer)
        assert not await is_noticed()
        await stalled.wait()
        net.cut("lyon")
        async with asyncio.timeout(TIMEOUT_S):
            while not await is_noticed():
                await asyncio.sleep(0.05)
