"""Plans and losses of Proxmox VE follow its HA manager and its storage, and admit what is not known."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from lucos.common.errors import InputError
from lucos.model import Migrate
from lucos.placement import load, solve, with_rules
from lucos.placement.exports.inventory import Exported
from lucos.placement.exports.proxmox import commands
from lucos.placement.losses.exported import exported_losses
from lucos.placement.losses.survival import Loss, after_loss, victims

GIB = 2**30
NODES = ("a", "b", "c", "d")
Entry = dict[str, Any]


def guest(vmid: int, node: str, gib: int = 4, **more: Any) -> Entry:
    sizes = {"maxcpu": 2, "maxmem": gib * GIB}
    return {"type": "qemu", "vmid": vmid, "node": node, "status": "running"} | sizes | more


def storage(name: str, nodes: str = "abcd", **more: Any) -> list[Entry]:
    return [{"type": "storage", "storage": name, "node": node, "shared": 1} | more for node in nodes]


def prefers(nodes: str, **more: Any) -> Entry:
    return {"rule": "where", "type": "node-affinity", "resources": "vm:1", "nodes": nodes} | more


def affinity(kind: str, resources: str, name: str = "with") -> Entry:
    return {"rule": name, "type": "resource-affinity", "affinity": kind, "resources": resources}


class Site:
    """Four nodes of 32 GiB."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.storages, self.lines, self.nodes = folder, storage("nas"), "", dict[str, Entry]()
        self.empty = "# /cluster/ha/resources\n[]\n# /cluster/ha/rules\n[]\n"

    def read(self, *entries: Entry, script: str = "") -> Exported:
        same = {"type": "node", "status": "online", "maxcpu": 8, "maxmem": 32 * GIB}
        nodes = [same | {"node": name} | self.nodes.get(name, {}) for name in NODES]
        listing = json.dumps([*nodes, *self.storages, *entries])
        (self.folder / "x.json").write_text(f"# /cluster/resources\n{listing}\n{self.empty}{self.lines}")
        (self.folder / "x.plasma").write_text(script)
        problem = with_rules(load(self.folder / "x.json"), self.folder / "x.plasma")
        problem = after_loss(problem, victims(problem))
        assert isinstance(problem, Exported)
        return problem

    def configure(self, *lines: str, vmid: int = 1) -> None:
        self.lines = "".join(f"/etc/pve/nodes/a/qemu-server/{vmid}.conf:{line}\n" for line in lines)

    def plan(self, *entries: Entry, script: str = "") -> list[str]:
        problem = self.read(*entries, script=script)
        solution = solve(problem)
        lines = commands(problem, solution.plan) if solution.solved else ["none"]
        return [line.removeprefix("pvesh create /nodes/").partition(" --online")[0] for line in lines]

    def loss(self, *entries: Entry) -> Loss:
        return next(exported_losses(self.read(*entries), "a"))


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.mark.parametrize("strict", [0, 1])
def test_negative_node_affinity_lists_the_nodes_to_avoid(site: Site, strict: int) -> None:
    entries = guest(1, "a"), prefers("b,c", affinity="negative", strict=strict)
    assert site.plan(*entries) == []
    assert site.plan(*entries, script="drain(@a);") == ["a/qemu/1/migrate --target d"]


@pytest.mark.parametrize(
    "entries",
    [
        [prefers("b", strict=1), {"sid": "vm:1", "state": "ignored"}],
        [prefers("b", strict=1, disable=1)],
        [prefers("b", strict=1, errors={"nodes": "conflict"})],
        [prefers("b"), {"sid": "vm:1", "failback": 0}],
        [prefers("b")],
        [{"group": "g", "nodes": "a:1,b:2", "nofailback": 1}, {"sid": "vm:1", "group": "g"}],
    ],
)
def test_no_move_that_ha_does_not_ask_for(site: Site, entries: list[Entry]) -> None:
    assert site.plan(guest(1, "a"), *entries) == []


def test_no_command_that_ha_undoes_or_gives_itself(site: Site) -> None:
    vm, drain = (guest(1, "a"), {"sid": "vm:1"}), "drain(@a);"
    assert site.plan(*vm, prefers("a:5,c:5,b:1"), script=drain) == ["a/qemu/1/migrate --target c"]
    assert site.plan(*vm, prefers("a:5,c:5,b:1"), guest(2, "c", 30, lock="backup"), script=drain) == ["none"]
    comment, command = site.plan(*vm, prefers("a:5,b:1"), script=drain)
    assert (comment[:12], command) == ("# HA keeps 1", "ha-manager crm-command node-maintenance enable a")
    assert site.plan(*vm, prefers("b")) == ["# HA moves 1 off a by itself, perhaps not to b"]
    site.nodes["a"] = {"hastate": "maintenance"}
    assert [line[:10] for line in site.plan(*vm)] == ["# HA moves"]


def test_connected_affinities_move_with_one_command(site: Site) -> None:
    rules = affinity("positive", "vm:1,vm:2"), affinity("positive", "vm:2,vm:3", "more")
    lines = site.plan(*(guest(n, "a") for n in (1, 2, 3)), *rules, script="drain(@a);")
    assert [line.startswith("# HA takes") for line in lines] == [False, True, True]


def test_negative_affinity_avoids_stopped_members(site: Site) -> None:
    guests = guest(1, "a"), guest(2, "b", status="stopped"), guest(3, "d", status="stopped")
    lines = site.plan(*guests, affinity("negative", "vm:1,vm:2,vm:3"), script="drain(@a);")
    assert lines == ["a/qemu/1/migrate --target c"]


@pytest.mark.parametrize(("taken", "free"), ["bc", "cb"])
def test_a_group_inherits_the_negative_affinity_of_a_stopped_member(
    site: Site, taken: str, free: str
) -> None:
    guests = guest(1, "a"), guest(2, "a", status="stopped"), guest(3, taken), guest(4, "d", 30, lock="backup")
    rules = affinity("positive", "vm:1,vm:2"), affinity("negative", "vm:2,vm:3", "apart")
    assert site.plan(*guests, *rules, script="drain(@a); root(vm3);") == [f"a/qemu/1/migrate --target {free}"]
    assert "vm1" in site.loss(*guests, guest(5, free, 30), *rules).stranded


@pytest.mark.parametrize("state", ["error", "migrate", "freeze", "dreaming"])
def test_a_guest_that_ha_is_busy_with_stays(site: Site, state: str) -> None:
    assert site.plan(guest(1, "a", hastate=state), script="drain(@a);") == ["none"]


@pytest.mark.parametrize("failback", [0, 1])
def test_failover_goes_to_the_highest_remaining_priority(site: Site, failback: int) -> None:
    entries = guest(1, "a"), {"sid": "vm:1", "failback": failback}, prefers("a:2,b:1")
    assert site.loss(*entries).borne
    assert "highest priority" in site.loss(*entries, guest(2, "b", 30)).stranded["vm1"]


@pytest.mark.parametrize(
    ("entries", "named"),
    [
        ([prefers("a,b", weight=3)], "the field weight of rule entries"),
        ([prefers("a", type="rack-affinity")], "HA rule where (rack-affinity)"),
        ([prefers("a", affinity="mild")], "HA rule where (node-affinity mild)"),
        ([{"sid": "vm:1", "state": "napping"}], "the requested HA state napping"),
    ],
)
def test_what_is_not_understood_is_named_and_leaves_a_doubt(
    site: Site, entries: list[Entry], named: str
) -> None:
    assert f"not understood: {named}" in site.read(guest(1, "a"), *entries).notes
    assert site.loss(guest(1, "a"), *entries).doubts


def test_containers_without_a_limit_count_with_their_load(site: Site) -> None:
    guests = (
        guest(n, "a", type="lxc", maxcpu=cpus, cpu=load)
        for n, cpus, load in ((1, 8, 0), (2, 8, 0.3), (3, 4, 0))
    )
    assert [vm.demand["cpu"] for vm in site.read(*guests).cluster.vms.values()] == [1, 3, 4]


def test_storage_of_some_nodes_binds_moves_and_failover(site: Site) -> None:
    site.storages = storage("san", "ac") + storage("san", "d", status="unknown")
    assert site.plan(guest(1, "a"), script="drain(@a);") == ["a/qemu/1/migrate --target c"]
    assert site.loss(guest(1, "a")).borne
    assert "storage san" in site.loss(guest(1, "a"), guest(2, "c", 30)).stranded["vm1"]


@pytest.mark.parametrize(
    ("lines", "more", "result"),
    [
        ([], [], "doubt"),
        (["scsi0: nas:1/a.qcow2,size=8G", "ide2: none,media=cdrom", "[old]", "scsi1: thin:b"], [], "borne"),
        (["scsi0: nas:1/a.qcow2", "efidisk0: thin:b"], [], "stranded"),
        (["scsi0: nas:1/a.qcow2", "hostpci0: 0000:01:00"], [], "doubt"),
        (["scsi0: nas:1/a.qcow2", "ide2: thin:iso/a.iso,media=cdrom"], [], "doubt"),
        (["scsi0: tank:a"], [], "doubt"),
        (["scsi0: tank:a"], [{"jobnum": 0, "guest": 1, "target": "b", "type": "local"}], "borne"),
        (["scsi0: tank:a"], [{"jobnum": 0, "guest": 1, "target": "b", "disable": 1}], "doubt"),
        (["scsi0: tank:a"], [{"jobnum": 0, "guest": 2, "target": "b"}], "stranded"),
        (["scsi0: hidden:a"], [], "doubt"),
    ],
)
def test_disk_lines_settle_a_loss(site: Site, lines: list[str], more: list[Entry], result: str) -> None:
    site.storages += storage("thin", shared=0) + storage("tank", shared=0, plugintype="zfspool")
    site.configure(*lines)
    loss = site.loss(guest(1, "a"), *more)
    assert ("stranded" if loss.stranded else "doubt" if loss.doubts else "borne") == result


@pytest.mark.parametrize(
    ("text", "known"),
    [
        ("", False),
        ("[]\n", False),
        ("# /cluster/ha/rules\n# /cluster/replication\n[]\n", False),
        ("# /cluster/ha/rules\n", False),
        ("# /cluster/ha/rules\r\n[]\r\n", True),
        ('# /cluster/ha/groups\n{"data": []}\n', True),
    ],
)
def test_absent_ha_rules_differ_from_none(site: Site, text: str, known: bool) -> None:
    site.empty, entries = text, (guest(1, "a"), {"sid": "vm:1"})
    assert site.loss(*entries).borne == known
    assert any("/cluster/ha/rules" in note for note in site.read(*entries).notes) != known


@pytest.mark.parametrize(("name", "known"), [("replication.json", True), ("more.json", False)])
def test_a_file_name_tells_the_part_of_an_empty_list(site: Site, name: str, known: bool) -> None:
    site.storages = storage("tank", shared=0, plugintype="zfspool")
    site.read(guest(1, "a"))
    (site.folder / name).write_text("[]\n")
    problem = load(site.folder)
    assert isinstance(problem, Exported)
    loss = next(exported_losses(problem, "a"))
    assert (bool(loss.stranded), bool(loss.doubts)) == (known, not known)
    assert any("/cluster/replication" in note for note in problem.notes) != known


def test_guests_that_the_disk_lines_lack_are_named(site: Site) -> None:
    site.configure("scsi0: nas:2/a.qcow2", vmid=2)
    guests = guest(1, "a"), guest(2, "b")
    assert any("the disk lines lack vm1 on a" in note for note in site.read(*guests).notes)
    assert site.loss(*guests).doubts
    assert not any("disk lines" in note for note in site.read(guests[1]).notes)


def test_a_short_host_name_gets_the_full_one_as_a_hint(site: Site) -> None:
    host = {"type": "node", "node": "esx1.corp.local", "status": "offline"}
    with pytest.raises(InputError, match=r"did you mean esx1\.corp\.local"):
        site.read(guest(1, "a"), host, script="drain(@esx1);")
    with pytest.raises(InputError) as caught:
        next(exported_losses(site.read(guest(1, "a"), host), "esx1"))
    assert "esx1.corp.local" in caught.value.in_full


def test_a_cloud_init_drive_needs_its_storage_but_no_copy(site: Site) -> None:
    site.storages += storage("thin", "ad", shared=0)
    site.configure("scsi0: nas:1/a.qcow2", "ide2: thin:vm-1-cloudinit,media=cdrom")
    assert site.plan(guest(1, "a"), script="drain(@a);") == ["a/qemu/1/migrate --target d"]
    assert site.loss(guest(1, "a")).borne
    assert "vm1" in site.loss(guest(1, "a"), guest(2, "d", 30)).stranded


def test_storage_that_may_be_local_leaves_a_doubt(site: Site) -> None:
    site.storages = storage("thin", shared=None)
    assert "whether thin is shared" in site.loss(guest(1, "a")).doubts[0]


def test_guests_of_a_down_node_boot_only_if_they_can_and_should(site: Site) -> None:
    site.nodes["d"], vm = {"status": "offline"}, guest(1, "d", status="unknown")
    assert len(site.plan(vm)) == 1
    assert site.plan(vm, {"sid": "vm:1", "state": "disabled"}) == []
    site.storages = storage("thin", shared=0)
    assert site.plan(vm) == []
    assert "vm1" in site.loss(vm).stranded


def test_hidden_guests_are_noticed(site: Site) -> None:
    vm = guest(1, "a", pool="shop")
    assert not site.read(vm, {"type": "pool", "pool": "shop", "maxmem": 4 * GIB}).gaps
    assert site.read(vm, {"type": "pool", "pool": "shop", "maxmem": 6 * GIB}).gaps
    assert not site.loss(vm, {"sid": "vm:2"}).borne
    site.nodes["a"] = {"mem": 24 * GIB}
    assert site.read(vm).gaps
    site.configure("memory: 4096")
    assert not site.read(vm).gaps
    site.configure("memory: 4096", vmid=2)
    assert site.read(vm).gaps
    site.configure()
    site.storages += storage("tank", shared=0, plugintype="zfspool")
    assert not site.read(vm).gaps


@pytest.mark.parametrize("seed", range(20))
def test_ha_accepts_each_command_and_undoes_none(site: Site, seed: int) -> None:
    dice = random.Random(seed)
    ranks = {node: dice.randrange(2) for node in NODES}
    best = {node for node in NODES if ranks[node] == max(ranks.values())}
    homes = [dice.choice(sorted(best)), *dice.sample(NODES, 2), *[dice.choice(NODES)] * 2]
    where, drained = dict(enumerate(homes, 1)), dice.choice(homes)
    problem = site.read(
        *(guest(n, node, dice.randint(1, 6)) for n, node in where.items()),
        prefers(",".join(f"{node}:{rank}" for node, rank in ranks.items())),
        affinity("negative", "vm:2,vm:3", "apart"),
        affinity("positive", "vm:4,vm:5"),
        script=f"drain(@{drained});",
    )
    plan = solve(problem).plan
    for line in commands(problem, plan):
        if line.startswith("pvesh"):
            _, _, source, _, vmid, _ = line.split()[2].split("/")
            assert where[int(vmid)] == source
            where |= dict.fromkeys((4, 5) if int(vmid) > 3 else (int(vmid),), line.split()[4])
            assert where[1] in best
            assert where[2] != where[3]
        elif line.startswith("ha-manager"):
            assert best == {drained}
            where[1] = next(
                s.action.destination
                for s in plan.actions
                if isinstance(s.action, Migrate) and s.action.vm == "vm1"
            )
    assert drained not in where.values()
