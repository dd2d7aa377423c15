"""VMs stay on hosts that have their pools, with free space."""

from collections import Counter

import pytest
from msgspec.structs import replace

from lucos.access.quotas.fields import Reach, check_earlier, check_ve
from lucos.actors import address
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import Forbidden, LucError
from lucos.environments.accounts import Account, Quota
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Configuration, Instance, Node, Resources, VmState
from lucos.model.migration_cost import DriveSpace, move_cost, pool_obstacle
from lucos.model.ve.edits import DiskEdit, Edits
from lucos.model.vefile import VeFile
from lucos.model.vm.pools import PoolRow
from lucos.placement import solve
from lucos.placement.live import problem_of
from lucos.resources.host.drives import Drive
from lucos.resources.host.symptoms import Probed
from lucos.resources.messages import HOST, DriveMeasured, PoolsMeasured
from lucos.resources.schedulers.consolidation import ConsolidationSettings, Consolidator, HostRoom, VmLoad
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

FAST = PoolRow("fast", size_bytes=1 << 40, free_bytes=1 << 39)
FILE = """
[ve]
name = "shop"
image = "mini"
[[vm]]
name = "db"
count = 3
pool = "fast"
[[disk]]
name = "data"
vm = "db1"
size_gib = 1
"""


@pytest.fixture
def call(tmp_path_factory):
    """Only h4 can take VMs for `fast`, and only h1 has `bulk`."""
    agent = SimulatedAgent(socket := tmp_path_factory.mktemp("pools") / "s", SchedulerSettings(), nodes=4)
    pools = (
        replace(FAST, name="bulk"),
        replace(FAST, problem="is not mounted"),
        replace(FAST, free_bytes=9),
        FAST,
    )
    for host, pool in zip(agent.luc.names, pools, strict=True):
        agent.luc.simulation.transmit(host, "test", address(host, HOST), PoolsMeasured((pool,)))
    for _ in range(3):
        agent.luc.simulation.transmit("h2", "test", address("h2", HOST), Probed())
        agent.pass_time(1.0)
    yield lambda request: Client(str(socket)).call(request, answer_timeout_s=None)
    agent.close()


@pytest.mark.parametrize(("pool", "lacked"), [("slow", "slow"), ("bulk", "bulk with the pool fast")])
def test_a_refusal_names_only_the_pools_that_are_the_cause(call, pool, lacked):
    with pytest.raises(LucError, match=f"asks for the pool {lacked}, which no host has"):
        call(requests.Run(file=VeFile(f'{FILE}pool = "{pool}"')))


def test_vms_start_and_stay_where_their_pool_is_usable(call):
    with pytest.raises(LucError, match="asks for the pool fats, which no host has"):
        call(requests.Run(file=VeFile(FILE.replace("fast", "fats"))))
    call(requests.Run(file=VeFile(FILE)))
    assert {row.node for row in call(requests.Ps())} == {"h4"}
    for host, why in (("h1", "lacks the pool"), ("h2", "is not mounted"), ("h3", "lacks space in the pool")):
        with pytest.raises(LucError, match=why):
            call(requests.Migrate("shop.db1", host))
    with pytest.raises(LucError, match="runs on h4, which lacks the pool bulk"):
        call(requests.Edit("shop.db1", Edits(pool="bulk")))


def test_a_data_disk_changes_pools_at_once(call):
    call(requests.Run(file=VeFile(FILE)))
    edit = requests.Edit("shop.db1", Edits(disks=(DiskEdit("data", pool="default"),)))
    (change,) = call(edit).proposal.diff
    assert (change.field, change.new, change.irreversible) == ("pool of data", "default", False)
    assert call(requests.Info("shop.db1")).spec.disks[0].pool == "default"
    assert not call(edit).proposal.diff
    assert 'pool = "default"' in call(requests.Info("shop")).file


def test_a_migration_needs_space_in_each_pool_for_its_own_disks():
    vm = Instance(parse_ve(FILE).vms[0], "h1", VmState.RUNNING, Resources(), 1100, pool_mib={"fast": 1000})
    assert move_cost(vm).drive_mib == 110
    assert not pool_obstacle(vm, Node("h2", Resources(), pools={"fast": 1200}))
    assert pool_obstacle(vm, small := Node("h2", Resources(), pools={"fast": 1000}))
    assert not pool_obstacle(replace(vm, replica="h2", replica_mib=1100), small)


def test_an_incoming_disk_counts_once_while_it_is_copied():
    drive, coming = Drive(), Counter(fast=1000)
    drive.pools_measured((FAST,), Counter())
    assert drive.pool_free_mib(coming) == {"fast": FAST.room_mib - 1000}
    drive.pools_measured((replace(FAST, free_bytes=FAST.free_bytes - (600 << 20)),), coming)
    assert drive.pool_free_mib(coming) == {"fast": FAST.room_mib - 1000}


def test_a_disk_that_follows_its_vm_counts_until_it_is_whole():
    drive = Drive()
    drive.pools_measured((FAST,), Counter())
    drive.arrived("shop.db", 0, {"fast": 1000})
    assert drive.pool_free_mib(Counter()) == {"fast": FAST.room_mib - 1000}
    drive.measured(DriveMeasured({"shop.db": 1000}, unfetched_mib={"fast": 400}), {})
    assert drive.pool_free_mib(Counter()) == {"fast": FAST.room_mib - 400}


@pytest.mark.parametrize("check", [check_ve, check_earlier])
@pytest.mark.parametrize(
    "text", [FILE, FILE.replace('pool = "fast"', "") + 'pool = "fast"'], ids=["vm", "disk"]
)
def test_an_owner_needs_a_grant(check, text):
    with pytest.raises(Forbidden, match='pool = "fast"'):
        check(Reach(Account("anna", 0.0), {"mini"}, ()), parse_ve(text), None)
    check(Reach(Account("anna", 0.0, Quota(pools=("fast",))), {"mini"}, ()), parse_ve(text), None)


def test_planned_migrations_share_the_space_of_a_pool():
    vms = {
        spec.id: Instance(spec, "h1", VmState.RUNNING, Resources(1, 1), 1000, pool_mib={"fast": 1000})
        for spec in parse_ve(FILE).vms
    }
    h1, h2, h3 = (Node(name, Resources(100, 100)) for name in ("h1", "h2", "h3"))
    nodes = {"h1": replace(h1, draining=True), "h2": replace(h2, pools={"fast": 1500}), "h3": h3}
    plan = solve(problem_of(Configuration(nodes, vms), (), partly=True)).plan
    assert [step.action.destination for step in plan.actions] == ["h2"]
    space, vm = DriveSpace.of(nodes["h2"]), vms["shop.db1"]
    assert [it.fits(vm) for it in (space, space.after(vm), DriveSpace.of(h3))] == [True, False, False]


@pytest.mark.parametrize(("free_mib", "moves"), [(0, 0), (1500, 0), (2500, 2)])
def test_consolidation_empties_a_host_only_into_its_pools(free_mib, moves):
    hosts = [HostRoom(name, 100.0, watts=(200.0, 210.0)) for name in ("h1", "h2")]
    hosts[1] = replace(hosts[1], pools_mib=(("fast", free_mib),))
    vms = [
        VmLoad(f"vm{n}", host, 1.0, 2.0, pools_mib=(("fast", 1000),))
        for n, host in enumerate(("h1", "h1", "h2"))
    ]
    consolidator = Consolidator(ConsolidationSettings())
    assert max(len(consolidator.decide(300.0 * step, hosts, vms)) for step in range(50)) == moves
