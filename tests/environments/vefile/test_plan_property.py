"""For random edits, apply changes exactly what the plan has listed, and a second plan is empty.

The test reads the registry and the hypervisors, and shares no code with the plan.
"""

from __future__ import annotations

import tomllib
from copy import deepcopy
from random import Random

import pytest
import tomlkit
from msgspec.structs import asdict
from test_pending import ask, does
from ve_stories import Story

from lucos.environments.messages import ApplyVe, ManageVms, PlanVe, RebootVms, SwitchVe
from lucos.environments.vefile.reader import parse_ve

EDITS = 12
# None deletes the key.
VM_VALUES = {
    "cpu": [1, 2],
    "memory_mib": [64, 100, 192],
    "cpu_max": [None, 2],
    "memory_max_mib": [None, 320],
    "disk_gib": [None, 5, 10, 20],
    "cpu_model": [None, "host"],
    "firmware": [None, "uefi"],
    "tpm": [None, True],
    "disk_bus": [None, "sata", "scsi"],
    "cdrom": [None, "", "iso"],
    "workload": [None, "cpu:5"],
    "durability": [None, "replicated"],
    "limits": [None, {"disk_iops": 50}, {"network_mbps": 10}],
    "shutdown_timeout_s": [None, 30],
    "card": [None, [{}], [{}, {}]],
}
VE_VALUES = {
    "network": [None, {}, {"allow": ["tcp/80", "tcp/81"]}],
    "publish": [None, [{"port": 8080, "to": "a:80"}], [{"port": 8080, "to": "a:81"}]],
    "disk": [None, *([{"name": "data", "vm": "a", "size_gib": size}] for size in (1, 2))],
    "reliability": [None, {"restart": "always", "restart_from": "checkpoint"}, {"checkpoints_kept": 9}],
    "constraints": [None, {"plasma": "fence(a, @h1);"}, {"plasma": "fence(a, @h2);"}],
    "backup": [None, {"at": "03:00 UTC"}],
}
IMPOSSIBLE = ("disks only grow", "cannot release the disk", "cannot change: the VM is")
# Bookkeeping, and copies of the VE's settings.
VM_STATE = ("constraints", "leased", "heartbeat_s", "machine", "vendor", "unset", "leases", "slots")
VE_STATE = ("vms", "state", "off", "booted_mib")


def edited(chance, file, *, same_vms):
    file = deepcopy(file)
    for _ in range(chance.randint(1, 4)):
        table, values = (chance.choice(file["vm"]), VM_VALUES) if chance.random() < 0.7 else (file, VE_VALUES)
        key = chance.choice(sorted(values))
        table[key] = chance.choice(values[key])
        if table[key] is None:
            del table[key]
    if chance.random() < 0.1:
        file["ve"]["tags"] = chance.sample(["x", "y", "z"], 2)
    if chance.random() < 0.2 and not same_vms:
        file["vm"][1:] = [] if file["vm"][1:] else [{"name": "b"}]
    return file


def of_vm(spec):
    found = {key: value for key, value in asdict(spec).items() if key not in VM_STATE}
    found |= found.pop("hardware").chosen()
    found |= {f"limits.{key}": value for key, value in asdict(found.pop("limits")).items()}
    found |= {f"disk {disk.name}": disk.size_gib for disk in found.pop("disks")}
    nic = found.pop("interface")
    found["nics"], found["cdrom"] = (found.pop("lan"), found.pop("cards")), found.pop("cdroms")
    found["network"], found["allow on LANs"] = nic and (nic.mac, nic.addresses), found.pop("lan_allow")
    if "cpu_model" in spec.unset:
        found["cpu_model"] = ""
    return found


def of_ve(ve):
    found = {key: value for key, value in asdict(ve).items() if key not in VE_STATE}
    found |= asdict(found.pop("reliability"))
    found |= {f"publish {each.port}": each for each in found.pop("publish")}
    found["rule"] = [(rule.kind, rule.vms, rule.nodes) for rule in found.pop("constraints")]
    found["backup"] = tomllib.loads(found.pop("source")).get("backup")
    network = ve.network
    return found | {"network": network and network.subnet, "allow": (network and network.allow) or None}


def observe(story):
    """The settings on record, and those on the hosts."""
    ve, fleet = story.records["ve/shop"], story.luc.fleet
    on_hosts = {vm: of_vm(it.spec) for host in story.luc.names for vm, it in fleet.host(host).domains.items()}
    return {"shop": of_ve(ve)} | {vm.id: of_vm(vm) for vm in ve.vms}, on_hosts


def changed(old, new):
    pairs = ((name, key) for name in old.keys() & new.keys() for key in old[name] | new[name])
    return {(name, key) for name, key in pairs if old[name].get(key) != new[name].get(key)}


def check(proposal, before, after):
    (recorded, ran), (records, runs) = before, after
    happened = changed(recorded, records) | changed(ran, runs)
    happened |= {(vm, "vm") for vm in recorded.keys() ^ records.keys()}
    happened |= {(vm, "state") for vm in (ran.keys() ^ runs.keys()) & recorded.keys() & records.keys()}
    listed = {(each.subject, each.field): each for each in proposal.diff if each.field != "file"}
    assert listed.keys() == happened
    waiting = {(it.subject, it.field) for it in (*proposal.diff, *proposal.pending) if it.when == "reboot"}
    assert waiting == changed(runs, records)
    for (name, key), change in listed.items():
        if key in ("cpu", "memory_mib", "workload", "durability", "firmware", "restart"):
            source = recorded if (name, key) in changed(recorded, records) else ran
            assert (change.old, change.new) == tuple(str(it[name].get(key, "")) for it in (source, records))
        if key == "disk_gib" and records[name][key] > recorded[name][key]:
            assert change.irreversible


def operate(story, chance):
    ve = story.records["ve/shop"]
    vm, step = chance.choice(ve.vms).id, chance.randrange(8)
    if ve.state == "sleeping":
        does(story, SwitchVe, "shop", "resume")
    elif step < 2:
        does(story, ManageVms, "shutdown", ("shop", vm)[step])
    elif step == 2 and ve.state == "running":
        does(story, SwitchVe, "shop", "suspend")
    elif step == 3:
        does(story, *((SwitchVe, "shop", "start") if vm in ve.off else (RebootVms, "shop")), (vm,))
        records, runs = observe(story)
        assert runs[vm] == records[vm]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(40))
def test_apply_does_what_the_plan_lists(seed):
    story, chance = Story(2, seed), Random(seed)
    file = {"ve": {"name": "shop", "image": "mini"}, "vm": [{"name": "a", "memory_mib": 64}, {"name": "b"}]}
    assert not story.run(parse_ve(tomlkit.dumps(file))).error
    for _ in range(EDITS):
        operate(story, chance)
        asleep = story.records["ve/shop"].state == "sleeping"
        wanted, keep_stopped = edited(chance, file, same_vms=asleep), asleep or chance.random() < 0.5
        ve, before = parse_ve(tomlkit.dumps(wanted)), observe(story)
        planned = ask(story, PlanVe, ve, keep_stopped)
        assert observe(story) == before
        if (proposal := planned.proposal) is None:
            assert any(why in planned.error for why in IMPOSSIBLE), planned.error
            continue
        does(story, ApplyVe, ve, proposal.plan, proposal.revision, keep_stopped)
        story.pass_time(3.0)
        check(proposal, before, observe(story))
        assert not (keep_stopped and any(each.field == "state" for each in proposal.diff))
        second, file = ask(story, PlanVe, ve, keep_stopped).proposal, wanted
        assert (second.diff, second.changes) == ((), False)
    story.check()
