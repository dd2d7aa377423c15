"""`luc host readdress`: moves this host's services to other addresses. Every step is safe to repeat.

The command changes the certificate, the configuration and etcd's membership. The restarted services then
announce the addresses through gossip, the list of storage hosts and the site directory.
"""

from __future__ import annotations

import asyncio
import fcntl
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.actors.ports import RegistryGet
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.agent.tables import TABLES
from lucos.api import requests
from lucos.api.client import Client
from lucos.api.errors import clear_ending
from lucos.cluster import pki
from lucos.cluster.disk_service import disks_dir, reload, service_settings
from lucos.cluster.etcd import member, staging
from lucos.cluster.etcd.from_sqlite import refuse_running
from lucos.cluster.etcd.state_file import KnownRegistry, known, remember, voter_addresses
from lucos.cluster.join import systemd
from lucos.cluster.join.server import SEEDS_MAX
from lucos.cluster.join.setup import TUNNEL_RANGE
from lucos.cluster.member_plan import majority
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.atomic_files import write_durably
from lucos.common.errors import InputError, LucError, Refused, Unreachable
from lucos.common.file_locks import try_lock
from lucos.common.plain import listed
from lucos.common.retries import Attempts, poll
from lucos.common.toml_editor import TomlEditor
from lucos.control.config import AgentConfig, load_config
from lucos.control.roster import NAMES
from lucos.disks.service import control
from lucos.environments.name_lookup import unknown
from lucos.hosts.address_book import read_addresses, save_addresses
from lucos.hosts.address_change import (
    AddressChange,
    addresses_of,
    change_file,
    check_addresses,
    missing_addresses,
    read_change,
    save_change,
)
from lucos.hosts.calls import Certify, ExpectVoter, address_taken, call
from lucos.hosts.peer_proxy import listening, peer_proxy
from lucos.model.host_port import at_port, is_address
from lucos.sites.split.participant import Participant
from lucos.sites.split.services import SplitServices

ANSWER_S = 3.0
LISTEN_S, QUORUM_S = 10.0, 30.0
ANNOUNCED_S = 60.0
FORMER = "former-addresses.json"
"""Maps the voters' former addresses to their names, until etcd has a quorum again."""

Echo = Callable[[str], None]


def read_arguments(
    file: Path, config: AgentConfig, words: Sequence[str], migration: str | None, storage: str | None
) -> AddressChange:
    """`words` are ADDRESS for this host, or HOST=ADDRESS. None keeps an address."""
    me, given = config.agent, dict[str, str]()
    for word in words:
        name, _, address = word.rpartition("=")
        if (node := name.lower() or me.node) in given:
            raise InputError(f"{node} is given two addresses", hint="write HOST=ADDRESS for other hosts")
        given[node] = _address(address)
    listen = given.pop(me.node, me.listen)

    def second(typed: str | None, old: str) -> str:
        return (listen if old == me.listen else old) if typed is None else typed and _address(typed)

    migration = second(migration, config.hypervisor.migration_address)
    return AddressChange(
        str(file.absolute()), listen, migration, second(storage, config.images.address), given
    )


def _address(text: str) -> str:
    with suppress(ValueError):
        read = ip_address(text)
        if not (read.is_unspecified or read.is_multicast or read.is_link_local or "%" in text):
            return str(read)
    raise InputError(f"{text!r} is not an address of a host", hint="write it like 192.0.2.7 or 2001:db8::7")


def check_change(config: AgentConfig, change: AddressChange, hosts: Mapping[str, str]) -> None:
    """`hosts` has the recorded addresses."""
    me, new = config.agent, change.applied_to(config)
    for node in change.others.keys() - hosts.keys():
        raise unknown("host", node, hosts)
    if config.network.relay and new != config:
        raise Refused(
            f"{me.node} is behind NAT, and keeps its address {me.listen} inside the tunnel",
            hint="systemctl restart luc-agent makes it use a new address of its LAN",
        )
    if me.witness and (change.migration or change.storage):
        hint = "leave out --migration-address and --storage-address"
        raise InputError("a witness has no VMs and no images", hint=hint)
    added, own = addresses_of(new).keys() - addresses_of(config).keys(), ip_address(change.listen)
    for node, address in (*hosts.items(), *change.others.items()):
        if node != me.node and address in added:
            raise address_taken(address, node)
    for node, address in change.others.items():
        if [change.listen, *change.others.values()].count(address) > 1:
            raise InputError(f"{node} and another host are given {address}", hint="give each its own address")
    for node, address in {**hosts, **change.others}.items():
        other = ip_address(address)
        if node != me.node and (other.version, other.is_loopback) != (own.version, own.is_loopback):
            raise Refused(
                f"{node} at {address} could not reach {change.listen}",
                hint="to change between IPv4 and IPv6, name all hosts: HOST=ADDRESS HOST=ADDRESS",
            )


def readdress(
    file: Path,
    words: Sequence[str] = (),
    migration: str | None = None,
    storage: str | None = None,
    *,
    say: Echo = print,
    confirm: Echo = lambda _: None,
) -> None:
    """Without addresses, complete the saved change. `confirm` is called before any change, and may raise."""
    with _locked(file) as config:
        saved = read_change(config)
        if words or migration is not None or storage is not None:
            change = read_arguments(file, config, words, migration, storage)
        elif saved:
            change = saved
        else:
            raise InputError("the new address is missing", hint="luc host readdress ADDRESS")
        _Move(config, replace(change, begun=bool(saved and saved.begun)), say).run(confirm)


def cancel(file: Path) -> str:
    with _locked(file) as config:
        if (change := read_change(config)) is None:
            return "no change of address is waiting"
        if change.begun:
            check_addresses(config)
        change_file(config).unlink()
        return f"{config.agent.node} stays at {config.agent.listen}"


@contextmanager
def _locked(file: Path) -> Iterator[AgentConfig]:
    path = change_file(load_config(file)).with_suffix(".lock")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with path.open("w") as lock:
        if not try_lock(lock):
            print("waiting for another luc host readdress", file=sys.stderr)
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield load_config(file)


class _Move:
    def __init__(self, config: AgentConfig, change: AddressChange, say: Echo) -> None:
        self._old, self._new, self._change, self._say = config, change.applied_to(config), change, say
        self._node, self._files = config.agent.node, KeyFiles(config.security)
        self._has_units = systemd.manages(Path(change.file))
        given, voters = change.others | {self._node: change.listen}, voter_addresses(config)
        self._voters = {node: given.get(node, address) for node, address in voters.items()}
        self._roster = self._read_roster(*voters.values())
        recorded = voters | (self._roster or read_addresses(config) | voters)
        self._recorded = {node: address for node, address in recorded.items() if is_address(address)}
        self._hosts = self._recorded | given
        self._others = [node for node in self._hosts if node != self._node]

    def run(self, confirm: Echo) -> None:
        self._check()
        if staging.is_unsettled(self._old):
            staging.settle(self._old)
        missing = " and ".join(missing_addresses(self._new))
        if missing and (self._change.begun or not self._has_units):
            raise Refused(f"this host does not have {missing}", hint="add it to an interface first")
        self._warn()
        when = f"as soon as it has {missing}" if missing else "now"
        confirm(f"restart the services of {self._node} at {self._change.listen} {when}?")
        if missing:
            asyncio.run(self._certificate())  # refuse now, while the old address still works
            save_change(self._old, self._change)
            self._say(f"{self._node} switches {when}: change its network settings now")
            self._say("luc doctor shows the result, and luc host readdress --cancel withdraws the change")
        else:
            asyncio.run(self._switch())

    def _read_roster(self, *more: str) -> dict[str, str]:
        """Empty if the registry is unreachable."""
        urls = [member.client_url(address) for address in dict.fromkeys((*more, *self._voters.values()))]
        if not (urls := urls or [*self._old.registry.etcd]):
            return {}
        with closing(service_settings(self._old).connect(urls)) as registry:
            reply = registry.answer(RegistryGet(0, NAMES.prefix), time.monotonic() + ANSWER_S)
        return {NAMES.name(record.key): NAMES.value(record).address for record in reply.records}

    def _check(self) -> None:
        check_change(self._old, self._change, self._recorded)
        if Participant(SplitServices(self._old, TABLES)).held and not missing_addresses(self._old):
            raise Refused("a site is being split off", hint="repeat the command after the split")
        if not self._has_units:
            refuse_running(self._old)
        elif not missing_addresses(self._old):
            with suppress(Unreachable):
                for row in Client(self._old.agent.socket).call(requests.Ps()):
                    if row.migrating_to and self._node in (row.node, row.migrating_to):
                        hint = "repeat the command after the migration"
                        raise Refused(f"{row.id} migrates to {row.migrating_to}", hint=hint)

    def _warn(self) -> None:
        if self._new == self._old:
            return
        if behind := [node for node in self._others if ip_address(self._hosts[node]) in TUNNEL_RANGE]:
            command = f"luc host readdress {self._node}={self._change.listen}"
            self._say(f"if {self._node} is the relay of {listed(behind)}, run there afterwards: {command}")
        if self._others and (stores := self._stores()) != self._old.images.stores:
            self._say(f"afterwards set images.stores = {[*stores]} on all hosts, and reload luc-disks there")

    async def _switch(self) -> None:
        before, certificate = self._files.certificate(), await self._certificate()
        await self._announce()
        save_change(self._old, replace(self._change, begun=True))
        if self._has_units:
            systemd.stop_agent()
        if self._files.certificate() != before:  # the agent has just renewed its key
            certificate = await self._certificate()
        write_durably(Path(self._old.security.certificate).resolve(), certificate)
        owners = self._write_files()
        member.relocate(self._new)
        has_quorum = await self._update_members(owners)
        self._restart_services(has_quorum)
        if not has_quorum:
            given = {self._node: self._change.listen} | self._change.others
            words = " ".join(f"{node}={given.get(node, 'ADDRESS')}" for node in sorted(self._voters | given))
            raise Unreachable(
                f"{self._node} is at {self._change.listen} now, and waits for a quorum of the registry",
                hint=f"start the other voters, or run on each renumbered one: luc host readdress {words}",
            )
        change_file(self._old).with_name(FORMER).unlink()
        self._confirm_result()

    async def _certificate(self) -> bytes:
        old, text = self._files.certificate(), self._files.secrets().certificate
        addresses = (*addresses_of(self._new),)
        if {*filter(is_address, pki.names_of(old))} == {*addresses}:
            return text
        if signer := self._files.signers().get(self._files.authorities().signer_of(old)):
            return pki.readdress_certificate(signer, old, addresses)
        failures = []
        for node in self._others[:SEEDS_MAX]:
            try:
                return await call(self._old, node, self._place(node), Certify(text, addresses))
            except Unreachable as error:
                failures.append(error.message)
        raise Unreachable(
            f"no voter signs a certificate for the new address: {'; '.join(failures) or 'none is known'}",
            hint="if the voters were renumbered, run the command there first, and add HOST=ADDRESS here",
        )

    async def _announce(self) -> None:
        """Hosts that had to search for the only voter would lose their leases meanwhile."""
        if [*self._voters] == [self._node]:
            news = ExpectVoter(self._change.listen)
            calls = (call(self._old, node, self._place(node), news) for node in self._others)
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), ANSWER_S)

    def _place(self, node: str) -> str:
        return at_port(self._hosts[node], self._old.agent.transport_port)

    def _stores(self) -> tuple[str, ...]:
        old, new = (
            f"luc://{at_port(each.images.address or each.agent.listen, each.images.port)}"
            for each in (self._old, self._new)
        )
        return tuple(url.replace(old, new) for url in self._old.images.stores)

    def _write_files(self) -> dict[str, str]:
        """Returns the voters' names by their former and their new addresses."""
        config, former = self._old, change_file(self._old).with_name(FORMER)
        owners = msgspec.json.decode(former.read_bytes(), type=dict[str, str]) if former.exists() else {}
        owners |= {at: node for node, at in (*self._voters.items(), *voter_addresses(config).items())}
        write_durably(former, msgspec.json.encode(owners))
        if config.registry.managed:
            urls = {node: member.client_url(address) for node, address in self._voters.items()}
            remember(config, KnownRegistry(known(config).id, urls))
        save_addresses(config, self._hosts)
        self._write_configuration()
        return owners

    def _write_configuration(self) -> None:
        config, change, file = self._old, self._change, Path(self._change.file).resolve()
        seeds = tuple(at_port(self._hosts[node], config.agent.membership_port) for node in self._others)
        editor = TomlEditor(file.read_text())
        for table, key, value in (
            ("agent", "listen", change.listen),
            ("agent", "seeds", seeds[:SEEDS_MAX] or config.agent.seeds),
            ("hypervisor", "migration_address", change.migration),
            ("images", "address", change.storage),
            ("images", "stores", self._stores()),
        ):
            if value != getattr(getattr(config, table), key):
                editor.data.setdefault(table, {})[key] = [*value] if isinstance(value, tuple) else value
        if (relay := config.network.relay) and relay.node in change.others:
            editor.data["network"]["relay"]["address"] = change.others[relay.node]
        write_durably(file, editor.text.encode())

    async def _update_members(self, owners: Mapping[str, str]) -> bool:
        """Record the voters' new addresses in etcd. Returns False without a quorum."""
        if self._node not in self._voters:
            return True
        async for _ in Attempts(0.2, LISTEN_S):  # other voters may restart at the same time
            found = await listening(self._new, self._voters)
            if self._node in found and len(found) >= majority(len(self._voters)):
                break
        else:
            return False
        renumbered = any(found.get(node, at) != at for at, node in owners.items() if node != self._node)
        if self._roster or not renumbered or not self._files.signers():
            return await asyncio.to_thread(self._record, found)
        async with peer_proxy(self._new, owners, found) as url:
            try:
                await asyncio.to_thread(member.relocate, self._new, url)
                await asyncio.to_thread(self._record, found)
            finally:
                await asyncio.to_thread(member.relocate, self._new)
        return await asyncio.to_thread(self._record, found)

    def _record(self, found: Mapping[str, str]) -> bool:
        cluster = EtcdCluster([*map(member.client_url, found.values())], member.tls(self._new), ANSWER_S)
        for _ in Attempts(0.2, QUORUM_S):
            with suppress(EtcdFailed):
                for each in cluster.members():
                    if each.name in found and not each.learns:
                        cluster.move(each, member.peer_url(found[each.name]))
                return True
        return False

    def _restart_services(self, has_quorum: bool) -> None:
        if self._has_units:
            systemd.reload_disks(wait=has_quorum)
        elif pid := control.server_pid(disks_dir(self._old)):
            reload(load_config(Path(self._change.file)), pid)
        change_file(self._old).unlink()
        clear_ending(self._old.agent.socket)
        if self._has_units and has_quorum:
            systemd.start(Path(self._old.agent.socket))
        elif self._has_units:
            systemd.start_agent_soon()

    def _confirm_result(self) -> None:
        node, listen = self._node, self._change.listen
        if not self._has_units:
            self._say(f"{node} is at {listen} now; start its agent: luc agent --config {self._change.file}")
            return
        shared = self._voters or self._old.registry.etcd
        if shared and not poll(lambda: self._read_roster().get(node) == listen, 0.5, ANNOUNCED_S):
            raise Unreachable(
                f"{node} is at {listen} now, but the registry has not confirmed that",
                hint="luc doctor says why; if the voters were renumbered, add HOST=ADDRESS for each",
            )
        self._say(f"{node} is at {listen} now")


if __name__ == "__main__":
    try:
        if read_change(load_config(Path(sys.argv[1]))):
            readdress(Path(sys.argv[1]))
    except LucError as failure:
        sys.exit(f"{failure.message}; {failure.hint}")
