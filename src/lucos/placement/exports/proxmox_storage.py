"""Where the disks and devices of Proxmox VE guests let them migrate and restart."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from lucos.common.plain import listed
from lucos.placement.exports.inventory import Guest, Inventory, fences
from lucos.placement.exports.proxmox_entries import CONFIGS, Config, Replication, Storage, how_to_add, words

_DISK = re.compile(r"(ide|sata|scsi|virtio|efidisk|tpmstate|mp)\d+|rootfs")
_DEVICE = re.compile(r"(hostpci|usb|dev|virtiofs)\d+")
_NO_JOBS = f"the export does not show whether ZFS replicates the disks: {how_to_add('replication')}"
_HALTED = "the replication job is disabled or being removed, so the copy may be old or missing"


@dataclass
class _Needs:
    """What a guest's configuration uses. `devices` are parts of its node.

    `disks` are the storages whose content must survive. The other `storages` only have to exist.
    """

    storages: set[str] = field(default_factory=set)
    disks: set[str] = field(default_factory=set)
    devices: list[str] = field(default_factory=list)
    ended: bool = False


def _needs(configs: Sequence[Config], local: set[str], found: Inventory) -> dict[str, _Needs]:
    needs: dict[str, _Needs] = {}
    for line in configs:
        own = needs.setdefault(str(line.vmid), _Needs())
        # Snapshots and pending changes follow in sections.
        own.ended |= line.config.startswith("[")
        key, _, value = line.config.partition(":")
        options = value.strip().split(",")
        if own.ended or key in ("memory", "ostype"):
            continue
        if _DISK.fullmatch(key):
            named = (each.partition("=")[2] for each in options if each.startswith(("file=", "volume=")))
            volume = next(named, options[0])
            storage = "" if volume.startswith("/") else volume.rpartition(":")[0].partition(":")[0]
            if storage in local and "media=cdrom" in options:
                # A cloud-init image is made again at each start. A local ISO image blocks migration.
                if "cloudinit" in volume:
                    own.storages.add(storage)
                else:
                    own.devices.append(key)
            elif storage:
                own.storages.add(storage)
                own.disks.add(storage)
            elif volume != "none" and "shared=1" not in options:
                own.devices.append(key)
        elif not _DEVICE.fullmatch(key):
            found.not_understood[f"the setting {key} of guests"] = None
        elif options[0] not in ("spice", "host=spice"):
            own.devices.append(key)
    return needs


def add_storage(
    found: Inventory,
    storages: Sequence[Storage],
    configs: Sequence[Config],
    jobs: Sequence[Replication] | None,
) -> None:
    """Without a guest's configuration, its disks may be on any storage for disks that its node has.

    `jobs` is None if the export lacks that list.
    """
    needs = _needs(configs, {each.storage for each in storages if each.shared == 0}, found)
    on_node, nodes_of = dict[str, list[Storage]](), dict[str, set[str]]()
    for each in storages:
        on_node.setdefault(each.node, []).append(each)
        nodes_of.setdefault(each.storage, set()).update([each.node] if each.status == "available" else [])
        if each.status not in ("available", "unknown"):
            found.not_understood[f"the storage status {each.status}"] = None
    replicas: dict[str, set[str]] = {}
    halted = set[str]()
    for job in jobs or ():
        if job.disable or job.remove_job:
            halted.add(str(job.guest))
        else:
            replicas.setdefault(str(job.guest), set()).add(job.target)
    down = {host.name for host in found.hosts if host.down}
    moves, restarts = (dict[str, tuple[str, frozenset[str]]]() for _ in range(2))
    for guest in found.running():
        own, here = needs.get(guest.key), on_node.get(guest.host, [])
        used = [s for s in here if s.storage in own.storages] if own else _possible(guest, here)
        if own and own.devices:
            found.doubt(
                [guest.name], "no export shows whether other nodes have the devices, folders or ISO images"
            )
        if len(used) < len(own.storages) if own else not used:
            found.doubt(
                [guest.name], f"the storage of {guest.host} is not known: export as root, without --type"
            )
            continue
        if not used:
            continue
        label = f"storage {listed(sorted({each.storage for each in used}))}"
        moves[guest.name] = (
            label,
            frozenset({guest.host, *set.intersection(*(nodes_of[s.storage] for s in used))}),
        )
        if vague := sorted(s.storage for s in used if s.shared is None):
            found.doubt([guest.name], f"the export does not show whether {listed(vague)} is shared")
        local = {s.storage for s in used if s.shared == 0 and (not own or s.storage in own.disks)}
        reach = [_copies(s, guest, replicas) if s.storage in local else nodes_of[s.storage] for s in used]
        unsure = _HALTED if guest.key in halted else _NO_JOBS if jobs is None else ""
        if nodes := _failover_nodes(guest, used, reach, bool(own), unsure, found):
            restarts[guest.name] = label, nodes
            if guest.host in down:
                moves[guest.name] = label, nodes
    if unknown := [name for name, whys in found.doubts.items() if _NO_JOBS in whys]:
        found.notes.append(f"{listed(unknown, 3)}: {_NO_JOBS}")
    tied = (g.name for g in found.running() if g.key in needs and needs[g.key].devices and g.host not in down)
    found.pin(tied, "with a device, folder or ISO image of the node")
    found.planning += fences(moves, found.hosts)
    found.failover += fences(restarts, found.hosts)


def _possible(guest: Guest, storages: list[Storage]) -> list[Storage]:
    """The storages that may have a disk of the guest. An empty local one has none."""
    content = "rootdir" if guest.kind == "lxc" else "images"
    return [s for s in storages if content in words(s.content) and not (s.shared == 0 and s.disk == 0)]


def _copies(storage: Storage, guest: Guest, replicas: dict[str, set[str]]) -> set[str]:
    return replicas.get(guest.key, set()) if storage.plugintype == "zfspool" else set()


def _failover_nodes(
    guest: Guest, used: list[Storage], reach: list[set[str]], certain: bool, unsure: str, found: Inventory
) -> frozenset[str]:
    """The nodes that may have the disks; empty for no restriction. Records obstacles and doubts.

    `unsure` says why a ZFS disk may have a copy without an active job.
    """
    others = [nodes - {guest.host} for nodes in reach]
    least, most = set.intersection(*others), set.union(*others)
    nodes = least if certain else most
    if nodes:
        if nodes != least:
            names = listed(sorted(each.storage for each in used))
            found.doubt(
                [guest.name],
                f"the disks may be on any of {names}: add {CONFIGS}",
            )
        return frozenset({guest.host, *nodes})
    zfs = [s.plugintype == "zfspool" for s, there in zip(used, others, strict=True) if not there]
    if zfs and (all(zfs) if certain else any(zfs)):
        if unsure:
            found.doubt([guest.name], unsure)
        else:
            found.stuck[guest.name] = f"its disks are on {guest.host}, and no job replicates them"
    elif certain:
        found.stuck[guest.name] = f"no other node has all of its storages, {listed(s.storage for s in used)}"
    else:
        found.stuck[guest.name] = f"its disks are on {guest.host}, which has no shared storage"
    return frozenset()
