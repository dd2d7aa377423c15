"""What moves with a site, and what blocks its split. Sans-IO."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network

from lucos.actors.disks import BEHIND
from lucos.api.answers import Obstacle
from lucos.common.plain import listed
from lucos.control.maintenance import CONFLICTS, Work, running_in
from lucos.control.roster import NAMES
from lucos.environments.accounts import stem_of
from lucos.environments.publishing.floating_ips import ADDRESSES
from lucos.environments.publishing.ports import PUBLISHED, Published
from lucos.environments.records.moves import MOVES
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.durability import REPLICATED
from lucos.networks.settings import HOST_NETWORKS
from lucos.registry.table import Tables
from lucos.resources.ownership import HOSTS, VMS, read_note
from lucos.resources.schedulers.queue.records import VJOBS
from lucos.sites.split.fates import all_specs, name_of, table_of
from lucos.sites.split.record import Phase, Split
from lucos.sites.split.records import Records, image_records, values_in
from lucos.volumes.lineage import display_name
from lucos.volumes.records import DISKS, VOLUMES

COMMANDS_MAX = 20
Placements = Iterable[tuple[str, str]]
"""Pairs of a VM and a host that has or expects the VM."""


class Plan:
    """A VE moves if its VMs are all in the site. For a stopped VE the disks decide, then the trash."""

    def __init__(
        self,
        tables: Tables,
        records: Records,
        split: Split,
        placements: Placements = (),
        free_mib: Mapping[str, int] | None = None,
    ) -> None:
        self._free_mib = Counter(free_mib)
        self._tables, self._records, self._split = tables, records, split
        self._lineages = values_in(records, VOLUMES).values()
        self._ves, self._hosts = values_in(records, VES), values_in(records, NAMES)
        self._found = defaultdict[str, dict[str, str]](dict)  # by name and host: what is there
        at_rest, in_trash = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
        for lineage in self._lineages:
            name = stem_of(lineage.name)
            for volume in lineage.volumes:
                if volume.state is VolumeState.CLOSED or volume == lineage.spare:
                    at_rest[name].update(volume.hosts)
                elif volume is lineage.current:
                    self._found[name] |= dict.fromkeys(volume.hosts, display_name(lineage.name))
                elif volume.state is not VolumeState.DELETED:
                    in_trash[name].update(volume.hosts)
        claims = values_in(records, VMS).items()
        claimed = [(vm, host) for vm, claim in claims for host in (*claim.nodes, *claim.fenced)]
        stopped = split.moving if split.phase is Phase.HOLD else {}
        notes = values_in(records, HOSTS).items()
        noted = [(vm, host) for host, note in notes if host in stopped for vm in read_note(note)]
        self._vms = defaultdict[str, dict[str, str]](dict)  # by VE and VM: the host
        for vm, host in (*claimed, *noted, *placements):
            self._found[stem_of(vm)][host] = vm
            self._vms[stem_of(vm)][vm] = host
        self._groups = self._group({*self._found, *at_rest, *in_trash})
        moving, parts = set[str](), {ve.name for ve in self._ves.values() if ve.is_part}
        for group in self._groups:
            free = group - parts
            clues = ({host for name in free for host in each[name]} for each in (at_rest, in_trash))
            if (hosts := {*self._places(group)} or next(clues) or next(clues)) and hosts <= {*split.moving}:
                moving |= group
        own = (lineage for lineage in self._lineages if stem_of(lineage.name) in moving)
        trash = (each.image for lineage in own for each in lineage.trash if each.stored)
        self._addresses = values_in(records, PUBLISHED).get("", Published()).addresses
        floating = (address for address, ve in self._addresses.items() if ve in moving)
        self.names = frozenset((*moving, *trash, *floating))

    def _group(self, names: set[str]) -> list[set[str]]:
        """A VE and the data disks that it has, or that its checkpoints need, go together."""
        specs, disks = all_specs(self._records), values_in(self._records, DISKS)
        ties = {(ve.name, disk.name) for ve in specs for vm in ve.vms for disk in vm.disks}
        ties |= {(stem_of(each.vm), name) for name, each in disks.items() if each.vm}
        groups = {name: {name} for name in names}
        for ve, disk in ties:
            merged = groups.get(ve, {ve}) | groups.get(disk + OF_DISK, {disk + OF_DISK})
            groups |= dict.fromkeys(merged, merged)
        return [groups[name] for name in sorted(groups) if name == min(groups[name])]

    def _places(self, group: set[str]) -> dict[str, str]:
        found = (pair for name in sorted(group) for pair in self._found[name].items())
        return {host: what for host, what in found if host in self._split.hosts}

    def obstacles(self) -> Iterator[Obstacle]:
        """What an administrator must change."""
        records, split = self._records, self._split
        if unknown := [key for key in records if table_of(self._tables, key) is None]:
            text = f"this release cannot divide the records {listed(unknown, 3)}"
            yield Obstacle(text, "luc cluster upgrade FILE.deb gives all hosts one release")
        for name in sorted({ve.renaming for ve in self._ves.values() if ve.renaming}):
            yield Obstacle(f"{name} is being renamed", "luc events says what the rename waits for")
        for group in self._groups:
            places = self._places(group)
            inside, outside = (
                min(places.keys() & side, default="") for side in (split.moving, split.staying)
            )
            if inside and outside:
                text = f"{places[inside]} is on {inside}, and {places[outside]} on {outside}"
                fix = self._gathering(group)
                yield Obstacle(f"{listed(sorted(group))} is on both sides: {text}", fix)
        for ve in self._ves.values():
            yield from self._obstacles_of(ve)
        yield from self._stranded_addresses()
        if jobs := sorted(values_in(records, VJOBS).keys() & self.names):
            yield Obstacle(f"{split.site} has the batch jobs {listed(jobs, 3)}", "wait, or luc job cancel")

    def _gathering(self, group: set[str]) -> str:
        """The commands that bring these VEs to one side with the fewest live migrations."""
        split, ves = self._split, [self._ves[name] for name in group if name in self._ves]
        vms = {vm: host for name in sorted(group) for vm, host in sorted(self._vms[name].items())}
        inside, outside = ([vm for vm in vms if vms[vm] in side] for side in (split.moving, split.staying))
        stays = len(inside) <= len(outside) or any(ve.is_part or ve.reliability.standby for ve in ves)
        leaving, side = (inside, split.staying) if stays else (outside, split.moving)
        servers = [host for host in side if host in self._hosts and not self._hosts[host].witness]
        if not (leaving and servers):
            return "wait until its VMs have started, stopped or migrated; luc disk ls shows its disks"
        sizes_mib, commands = {vm.id: vm.memory_mib for ve in ves for vm in ve.vms}, []
        free_mib, siblings = self._free_mib, Counter(vms.values())
        for vm in leaving[:COMMANDS_MAX]:
            size_mib = sizes_mib.get(vm, 0)
            # Hosts without siblings come first, as a rule may spread the VMs.
            *_, host = min((free_mib[h] < size_mib, siblings[h], -free_mib[h], h) for h in servers)
            free_mib[host] -= size_mib
            siblings[host] += 1
            commands.append(f"luc migrate {vm} {host}")
        if len(leaving) > COMMANDS_MAX:
            commands.append(f"luc site split {split.site}")
        return " && ".join(commands)

    def _stranded_addresses(self) -> Iterator[Obstacle]:
        networks = values_in(self._records, HOST_NETWORKS)
        for address, ve in self._addresses.items():
            side = self._split.moving if ve in self.names else self._split.staying
            record = self._records.get(ADDRESSES.key(address))
            if not record or record.holder in ("", *side):
                continue
            routes = (route for host in side if host in networks for route in networks[host].routes)
            if (ip := ip_address(address)).version == 4 and not any(ip in ip_network(r) for r in routes):
                text = f"{ve} publishes at {address} on {record.holder}, and its own side lacks that subnet"
                yield Obstacle(text, f"change the address in the file of {ve}, then luc apply FILE")

    def _obstacles_of(self, ve: VirtualEnvironment) -> Iterator[Obstacle]:
        moves, hosts = ve.name in self.names, self._hosts
        side = self._split.moving if moves else self._split.staying
        servers = [host for host in side if host in hosts and not hosts[host].witness]
        edit = f"in the file of {ve.name}, then luc apply FILE"
        if moves and ve.is_part:
            text = f"{ve.name} spans autonomous sites, and has VMs in {self._split.site}"
            yield Obstacle(text, self._gathering({ve.name}))
        if moves and ve.reliability.standby:
            text = f"{ve.name} has a standby copy in another site, which only this registry may update"
            yield Obstacle(text, f"until the split is done, name no site in durability {edit}")
        if any(vm.other_site for vm in ve.vms) and len({side[host].site for host in servers}) < 2:
            text = f'{ve.name} has replica = "other-site", and would share a registry with no other site'
            yield Obstacle(text, f'write replica = "near" {edit}')
        if any(vm.durability == REPLICATED for vm in ve.vms) and len(servers) < 2:
            text = f"{ve.name} is replicated, and {listed(servers)} would be its only host"
            yield Obstacle(text, f'add a host, or write durability = "host" {edit}')
        for first in ve.after or ():
            if first in self._ves and (first in self.names) != moves:
                yield Obstacle(f"{ve.name} starts after {first}, on the other side", f"change after {edit}")

    def crossing_replicas(self) -> dict[str, str]:
        """By volume, the host on the other side whose replica is in sync."""
        verdicts, found = image_records(self._records, "verdicts"), {}
        for key, value in image_records(self._records, "journals").items():
            (volume, name), host = key.split("/"), value.decode().split()[0]
            other_side = self._split.staying if stem_of(volume) in self.names else self._split.moving
            if host in other_side and verdicts.get(name) != BEHIND.encode():
                found[volume] = host
        return found

    def uploads(self) -> Iterator[tuple[str, str, str]]:
        """Host, name and id of each unused volume that needs the other side, unless the store has it."""
        replicas = self.crossing_replicas()
        for lineage in self._lineages:
            other_side = self._split.staying if stem_of(lineage.name) in self.names else self._split.moving
            for volume in lineage.volumes:
                closed, crosses = volume.state is VolumeState.CLOSED, other_side.keys() & volume.hosts
                trashed = volume.why and volume.state is not VolumeState.DELETED
                if volume.hosts and (
                    (crosses and (closed or trashed)) or (closed and lineage.name in replicas)
                ):
                    yield volume.hosts[-1], lineage.name, volume.id

    def delays(self) -> Iterator[str]:
        """What ends by itself."""
        records = self._records
        for volume, host in self.crossing_replicas().items():
            yield f"the replica of {display_name(volume)} is still on {host}"
        for host, name, _ in self.uploads():
            yield f"{host} is uploading {display_name(name)}"
        for key, record in records.items():
            if (
                record.holder
                and not ADDRESSES.owns(key)
                and (name := name_of(self._tables, key)) in self.names
            ):
                yield f"{record.holder} is changing or backing up {name}"
        for lineage in self._lineages:
            migrates = lineage.current and len(lineage.current.hosts) > 1
            if stem_of(lineage.name) in self.names and (lineage.tasks or migrates):
                yield f"{display_name(lineage.name)} is being moved or changed"
            other_side = self._split.staying if stem_of(lineage.name) in self.names else self._split.moving
            for host in sorted(
                other_side.keys() & {it for seal in lineage.seals.values() for it in seal.hosts}
            ):
                yield f"{host} still has a checkpoint of {display_name(lineage.name)}"
        for move in values_in(records, MOVES).values():
            if move.host in self._split.moving:
                yield f"{move.vm} is migrating between {move.host} and {move.peer}"
        if image_records(records, "restores"):
            yield "a restore from a backup is fetching data"
        for running in running_in(records, CONFLICTS[Work.SPLIT] - {Work.SPLIT}):
            yield running.text
