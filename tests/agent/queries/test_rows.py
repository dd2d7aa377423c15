"""What people see of VMs: where they are, on their way, or lost."""

from __future__ import annotations

import msgspec

from lucos.cli.output.columns import NODE_COLUMNS
from lucos.control.queries.listings import node_rows, ve_rows, vm_rows, ways_to
from lucos.environments.messages import Surveyed
from lucos.model import (
    CloudInit,
    Instance,
    Interface,
    LanLink,
    Node,
    Resources,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
)
from lucos.model.ve.network import Publish
from lucos.overlay import Member
from lucos.resources.messages import Snapshot, VmView

SPECS = [VmSpec(f"shop.web{i}", "shop", "mini", workload="tick") for i in (1, 2, 3)]
SHOP = VirtualEnvironment("shop", tuple(SPECS), state=VeState.RUNNING)


def snapshot(node: str, *vms: VmSpec, incoming: tuple[str, ...] = (), to: str = "") -> Snapshot:
    views = tuple(
        VmView(Instance(vm, node, VmState.RUNNING, Resources(5.0, 96.0)), 4.0, vm.workload, to) for vm in vms
    )
    return Snapshot(1, Node(node, Resources(100.0, 1024.0)), views, Resources(), 0, "", "", incoming)


def survey(*snapshots: Snapshot, ves: tuple[VirtualEnvironment, ...] = (SHOP,)) -> Surveyed:
    return Surveyed(1, {s.node.name: s for s in snapshots}, (), ves)


def test_vms_that_no_host_has_are_lost() -> None:
    rows = vm_rows(survey(snapshot("h1", SPECS[0]), snapshot("h2", SPECS[1])))
    assert [(r.id, r.state, r.node) for r in rows] == [
        ("shop.web1", "running", "h1"),
        ("shop.web2", "running", "h2"),
        ("shop.web3", "lost", ""),
    ]


def test_a_vm_between_two_hosts_is_not_lost() -> None:
    between = survey(snapshot("h1", *SPECS[:2]), snapshot("h2", incoming=("shop.web3",)))
    assert [(r.state, r.node) for r in vm_rows(between)][2] == ("running", "h2")


def test_a_vm_seen_at_both_ends_of_its_move_is_shown_once() -> None:
    both = survey(snapshot("h1", *SPECS, to="h2"), snapshot("h2", SPECS[2]))
    assert [r.id for r in vm_rows(both)] == ["shop.web1", "shop.web2", "shop.web3"]


def test_a_ve_that_waits_has_no_lost_vms() -> None:
    waiting = VirtualEnvironment("shop", tuple(SPECS), state=VeState.WAITING)
    assert vm_rows(survey(snapshot("h1"), ves=(waiting,))) == []


def test_a_vm_of_a_network_has_its_address() -> None:
    link = Interface(7, "02:00:00:07:00:02", ("10.1.0.2/24", "fd01::2/64"))
    here, lost = (msgspec.structs.replace(vm, interface=link) for vm in SPECS[:2])
    shop = msgspec.structs.replace(SHOP, vms=(here, lost, SPECS[2]))
    rows = vm_rows(survey(snapshot("h1", here), ves=(shop,)))
    assert [row.address for row in rows] == ["10.1.0.2", "10.1.0.2", ""]


def test_ve_rows_count_what_runs() -> None:
    (row,) = ve_rows(survey(snapshot("h1", SPECS[0]), snapshot("h2", SPECS[1])))
    assert (row.vms, row.running, row.nodes) == (3, 2, ("h1", "h2"))


def test_a_node_says_what_others_use_of_it() -> None:
    busy = msgspec.structs.replace(snapshot("h1"), others=Resources(50.0, 12288.0))
    (row,) = node_rows(survey(busy), [Member("h1", "h1", 7410, 7411)])
    assert (row.cpu_others_pct, row.memory_others_mib) == (50.0, 12288.0)
    assert NODE_COLUMNS[-1].cell(row) == "12 GiB used by others"


def test_a_vm_on_a_lan_is_known_by_its_address_there() -> None:
    link = Interface(7, "02:00:00:07:00:02", ("10.1.0.2/24",))
    fixed = msgspec.structs.replace(SPECS[0], interface=link, lan=LanLink("office", "192.0.2.50/24"))
    given = msgspec.structs.replace(
        SPECS[1], lan=LanLink("office", mac=link.mac), leases=((link.mac, "192.0.2.60"),)
    )
    shop = msgspec.structs.replace(SHOP, vms=(fixed, given, SPECS[2]))
    rows = vm_rows(survey(snapshot("h1", fixed, given), ves=(shop,)))
    assert [row.address for row in rows] == ["192.0.2.50", "192.0.2.60", ""]
    alone = msgspec.structs.replace(fixed, interface=None, cloud_init=CloudInit())
    assert ways_to(msgspec.structs.replace(SHOP, vms=(alone,)), "h1") == {"log in": "ssh USER@192.0.2.50"}


def test_the_ssh_commands_name_the_account() -> None:
    link = Interface(7, "02:00:00:07:00:02", ("10.1.0.2/24",))
    for user, account in (("", "debian"), ("anna", "anna")):
        vm = msgspec.structs.replace(
            SPECS[0], image="debian-13", interface=link, cloud_init=CloudInit(user=user)
        )
        ports = Publish(2222, (vm.id,), 22), Publish(80, (vm.id,), 80)
        facts = ways_to(msgspec.structs.replace(SHOP, vms=(vm,), publish=ports), "192.0.2.1")
        assert facts["log in"] == f"luc ssh {account}@{vm.id}"
        assert facts["or log in"] == [f"ssh -p 2222 {account}@192.0.2.1"]
