"""The values that an owner may set in a VE or a batch job. A field without a rule must keep its default.

Values that an admin has set in the owner's VE may always stay.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import cache
from typing import Any, NamedTuple

import msgspec

from lucos.access.quotas.backups import schedule_fault
from lucos.common.errors import Forbidden
from lucos.environments.accounts import Account, ports_in
from lucos.environments.backups.schedules import schedule_in
from lucos.model import Constraint, DataDisk, Hardware, VirtualEnvironment, Vjob, VmSpec
from lucos.model.entities import CloudInit, Reliability
from lucos.model.ve.network import GRANTS, LanLink, Network, Publish
from lucos.model.ve.span import SpanRef
from lucos.model.ve.vjob import KEEP_S, Command
from lucos.model.vm.boot_disk import BootSettings, BootSwap
from lucos.model.vm.fields import SETTINGS, Owners
from lucos.model.vm.limits import USUAL_SHARES, Limits
from lucos.model.vm.near import USERS, site_in
from lucos.model.vm.pools import DEFAULT_POOL

RULE_KINDS = ("among", "ban", "fence", "gather", "latency", "split", "splitAmong", "spread")
"""Placement rules that affect only the VE's own VMs. Other kinds could deny capacity to other owners."""
_ADMIN_HINT = "leave it out, or have an admin apply the file"


class Reach(NamedTuple):
    """The base `images` that an owner may use, and the lower-case `names` of the owner's VEs and jobs."""

    account: Account
    images: Container[str]
    names: Container[str]


Rule = Callable[[Reach, Any], str]
"""Checks a value, or each item of a tuple. Returns a hint if the value is refused."""


def _free(names: str) -> dict[str, Rule]:
    """Allow any value in these fields. Nested structs are still checked."""
    return dict.fromkeys(names.split(), lambda *_: "")


def _closed(names: str) -> dict[str, Rule]:
    return dict.fromkeys(names.split(), lambda *_: _ADMIN_HINT)


def _of_settings(record: type) -> dict[str, Rule]:
    def names(owners: Owners) -> str:
        return " ".join(row.name for row in SETTINGS if row.record is record and row.owners is owners)

    return _free(names(Owners.ANY)) | _closed(names(Owners.NONE))


def _only(allows: Callable[[Reach, Any], object], hint: str = _ADMIN_HINT) -> Rule:
    return lambda reach, value: "" if allows(reach, value) else hint


def _granted(option: str) -> str:
    return f"luc quota ls shows your limits; an admin can raise them with luc quota set {option}"


_image = _only(
    lambda reach, image: not image or image.partition("@")[0] in reach.images,
    "luc image ls lists your images and the shared ones; luc image clone makes an image of a VM's disk",
)
_own = _only(lambda reach, name: name.lower() in reach.names, "name only your own VEs and jobs")
_pool = _only(lambda reach, pool: pool in (DEFAULT_POOL, *reach.account.quota.pools), _granted("--pool"))
_shares = _only(lambda _, shares: shares <= USUAL_SHARES)

RULES: dict[type[msgspec.Struct], dict[str, Rule]] = {
    VirtualEnvironment: {
        **_free("name vms constraints source reliability network publish publish_udp tags"),
        **_closed("state settled leaving life restored sleep off stopping deleting owner sites span"),
        **_closed("rebooting booted_mib"),
        "after": _own,
        **_closed("renaming boot_swaps"),
    },
    VmSpec: {
        **_of_settings(VmSpec),
        "image": _image,
        "cdroms": _image,
        "pool": _pool,
        # Hosts would send probes to an address.
        "near": _only(lambda _, near: near == USERS or site_in(near)),
    },
    BootSwap: _closed("old settings returning"),
    BootSettings: _closed("image disk_gib hardware image_hardware generation copied clone_of"),
    Constraint: {
        **_free("vms nodes continuous sets groups resource amount weight relocate label"),
        "kind": _only(lambda _, kind: kind in RULE_KINDS, f"owners have the rules {', '.join(RULE_KINDS)}"),
    },
    Network: {
        **_free("fixed allow"),
        # Hosts route the range of a VE, so it could draw traffic that is meant for others.
        **_closed("subnet subnet6 number mtu macs"),
        "uplink": _only(lambda reach, _: reach.account.quota.uplink, _granted("--uplink")),
    },
    Publish: {
        **_free("vms at check protocol ipv6 nearest"),
        **_closed("address"),
        "port": _only(
            lambda reach, port: any(port in ports_in(each) for each in reach.account.quota.ports),
            _granted("--port"),
        ),
    },
    LanLink: {
        **_closed("address gateway mac"),
        **dict.fromkeys(GRANTS, lambda *_: f"only an admin widens the filter of a LAN: {_ADMIN_HINT}"),
        "lan": _only(lambda reach, lan: lan in ("", *reach.account.quota.lans), _granted("--lan")),
    },
    DataDisk: {**_free("name size_gib"), **_closed("life serial"), "image": _image, "pool": _pool},
    Limits: {
        **_free("cpu_pct disk_iops disk_mibps network_mbps"),
        **dict.fromkeys(("cpu_shares", "disk_shares", "network_shares"), _shares),
    },
    SpanRef: _closed("id revision temporary"),
    Hardware: _of_settings(Hardware),
    CloudInit: {
        **_free("user_data ssh_keys user"),
        **_closed("host_seed identity copied clone_of nic_numbers generation"),
    },
    Reliability: {
        **_free("restart restart_from heartbeat_s standby"),
        # Hosts take these checkpoints without asking the quota.
        **_closed("checkpoint_every_s checkpoints_kept checkpoint_memory"),
    },
    Vjob: {
        **_free("name vms cpu_pct priority duration_s deadline_s duration_hard command user array index"),
        **_free("array_size network"),
        **_closed("time_s key"),
        "after": _own,
        "keep_s": _only(lambda _, keep_s: keep_s <= KEEP_S, "the jobs of owners are kept for 7 days at most"),
    },
    Command: {
        **_free("run results"),
        "input": _only(lambda reach, name: name.endswith(reach.account.upload_mark), "upload it yourself"),
    },
}
# Keys that match a tuple's items to the recorded ones, so an address cannot move to another port.
_IDENTITY: dict[type, Callable[[Any], object]] = {
    VmSpec: lambda vm: vm.id,
    DataDisk: lambda disk: disk.name,
    Publish: lambda entry: (entry.port, entry.address),
    Constraint: lambda rule: msgspec.structs.replace(rule, label=""),
}


def check_ve(reach: Reach, ve: VirtualEnvironment, known: VirtualEnvironment | None) -> None:
    """Raise `Forbidden` if the VE has settings that the owner may not use. `known` is its stored record."""
    check_fields(reach, ve.name, ve, known)
    new, old, quota = schedule_in(ve.source), schedule_in(known.source if known else ""), reach.account.quota
    if new != old and old and schedule_fault(quota, old):
        hint = "leave it as it is, or have an admin apply the file"
        raise Forbidden(f"{ve.name}: an owner cannot change a [backup] beyond the quota", hint=hint)
    if new != old and new and (fault := schedule_fault(quota, new)):
        raise Forbidden(f"{ve.name}: an owner cannot set this [backup]: {fault}", hint=_granted("--backups"))


def check_earlier(reach: Reach, ve: VirtualEnvironment, known: VirtualEnvironment | None) -> None:
    """Check that a restored VE record has no ports, LANs, grants, pools or uplink that were revoked."""

    def way_out(link: LanLink) -> LanLink:
        return LanLink(link.lan, link.address, **{field: getattr(link, field) for field in GRANTS})

    def granted(vm: VmSpec) -> VmSpec:
        disks = tuple(DataDisk(disk.name, pool=disk.pool) for disk in vm.disks)
        return VmSpec(vm.id, vm.ve, "", cards=tuple(map(way_out, vm.links)), disks=disks, pool=vm.pool)

    def ways_out(record: VirtualEnvironment) -> VirtualEnvironment:
        vms = tuple(map(granted, record.vms))
        network = record.network and Network(uplink=record.network.uplink)
        return VirtualEnvironment(record.name, vms, network=network, publish=record.published)

    try:
        check_fields(reach, ve.name, ways_out(ve), known and ways_out(known))
    except Forbidden as error:
        raise Forbidden(error.message, hint="an admin can bring it back") from None


def check_fields(reach: Reach, subject: str, given: msgspec.Struct, known: object = None) -> None:
    subject, rules = getattr(given, "id", subject), RULES.get(type(given), {})
    if isinstance(given, VmSpec) and given.links:
        _check_links(reach, given, known.links if isinstance(known, VmSpec) else ())
        given = msgspec.structs.replace(given, lan=None, cards=())
    for field, default in defaults_of(type(given)).items():
        value, had = getattr(given, field), getattr(known, field, default)
        if value in (default, had):
            continue
        earlier = {_identity(each): each for each in _items(had)}
        for item in _items(value):
            before = earlier.get(_identity(item))
            if item != before and (hint := rules[field](reach, item) if field in rules else _ADMIN_HINT):
                text = f"{field} = {msgspec.json.encode(item).decode()[:80]}"
                raise Forbidden(f"{subject}: {reach.account.owner} may not have {text}", hint=hint)
            if isinstance(item, msgspec.Struct):
                check_fields(reach, subject, item, before)


def _check_links(reach: Reach, vm: VmSpec, recorded: tuple[LanLink, ...]) -> None:
    """What an admin gave a NIC stays with one NIC of that VM, on the same LAN."""

    def refusal(link: LanLink, before: LanLink | None) -> Forbidden | None:
        try:
            check_fields(reach, vm.id, link, before)
        except Forbidden as error:
            return error
        return None

    def breadth(link: LanLink) -> int:
        return len(link.extra_addresses) + len(link.vlans) + (not link.filter) + bool(link.address)

    unused = sorted(recorded, key=breadth)
    for link in sorted(vm.links, key=lambda link: (not link.mac, -breadth(link))):
        candidates = [old for old in unused if old.lan == link.lan]
        plain = LanLink(link.lan) if any(old.lan == link.lan for old in recorded) else None
        if fitting := next((old for old in candidates if not refusal(link, old)), None):
            unused.remove(fitting)
        elif error := refusal(link, candidates[-1] if candidates else plain):
            raise error


@cache
def defaults_of(kind: type[msgspec.Struct]) -> dict[str, object]:
    return {
        field.name: field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        for field in msgspec.structs.fields(kind)
    }


def _items(value: object) -> tuple[object, ...]:
    return value if isinstance(value, tuple) else (value,)


def _identity(item: object) -> object:
    if type(item) in _IDENTITY:
        return _IDENTITY[type(item)](item)
    return item if isinstance(item, str) else type(item)
