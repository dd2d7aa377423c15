"""The decisions of power saving that depend on devices, disks and rules."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.api.power_saving import SavingSettings
from lucos.control.power_states import HostPower
from lucos.environments.messages import Surveyed
from lucos.model import Constraint, Instance, Node, Resources, Vjob, VmSpec, VmState
from lucos.power.saving.controller import Peaks
from lucos.power.saving.policy import Policy
from lucos.resources.messages import Snapshot, VmView
from lucos.resources.schedulers.queue.vjob import VjobRecord

SIZE = Resources(800.0, 8192.0)


def vm(name, cpu_pct=10.0, **fields):
    return Instance(
        VmSpec(f"ve.{name}", "ve", "mini", **fields), "h1", VmState.RUNNING, Resources(cpu_pct, 256)
    )


def policy_of(*vms, violation="", waking=(), jobs=(), records=None):
    """`vms` run on h1, and h2 and h3 are empty. Of the sleeping hosts, h5 has a GPU."""
    hosts = {name: Snapshot(0, Node(name, SIZE), (), Resources(), 0, "") for name in ("h1", "h2", "h3")}
    hosts["h1"] = replace(hosts["h1"], vms=tuple(VmView(each, 0.0, "") for each in vms), violation=violation)
    asleep = {"h4": Node("h4", SIZE), "h5": Node("h5", SIZE, counted={"device:gpu": 1})}
    return Policy(
        SavingSettings(), Surveyed(0, hosts, (), (), asleep=asleep, waking=waking), records or {}, jobs
    )


def test_a_ready_job_wakes_the_host_with_its_device_once():
    job = Vjob("ve", (vm("a", devices=(("gpu", 1),)).spec,))
    assert policy_of(jobs=[VjobRecord(job, 1, 0.0)]).wakes() == {"h5": "the job ve needs it"}
    assert not policy_of(jobs=[VjobRecord(job, 1, 0.0)], waking=("h5",)).wakes()
    assert not policy_of(jobs=[VjobRecord(replace(job, after=("other",)), 1, 0.0)]).wakes()
    assert not policy_of(jobs=[VjobRecord(job, 1, 0.0, limited=True)]).wakes()


def test_a_vm_with_a_device_keeps_its_host_and_a_failover_host_on():
    policy = policy_of(vm("a", devices=(("gpu", 1),), leased=True))
    assert policy.wakes() == {"h5": "ve.a needs it if h1 fails"}
    assert policy.verdict("h1", policy.loads, 0.0).why == "ve.a cannot migrate"


def test_an_overload_wakes_a_host_only_if_no_running_host_may_help():
    assert not policy_of(vm("a", 500.0), vm("b", 500.0), violation="overload").wakes()
    fence = (Constraint("fence", ("ve.a", "ve.b"), ("h1", "h5")),)
    fenced = (vm(name, 500.0, constraints=fence) for name in "ab")
    assert policy_of(*fenced, violation="overload").wakes() == {"h5": "h1 is overloaded"}


def test_terabytes_keep_their_host_and_that_of_their_replica_on():
    policy = policy_of(replace(vm("a"), disk_mib=2**21, replica="h2", replica_mib=2**21))
    assert ["would copy" in policy.verdict(h, policy.loads, 0.0).why for h in ("h1", "h2", "h3")] == [1, 1, 0]


def test_a_woken_host_stays_on_for_an_hour():
    policy = policy_of(records={"h2": HostPower(Node("h2", SIZE), since_s=1000.0)})
    assert "stays on" in policy.verdict("h2", policy.loads, 4500.0).why
    assert not policy.verdict("h2", policy.loads, 4700.0).why


def test_peaks_need_a_whole_window_without_a_gap():
    peaks, samples = Peaks(), {0: 9, 30: 1, 60: 1, 90: 1, 500: 1}
    found = [peaks.add(at_s, {"s": Resources(cpu_pct)}, 60) for at_s, cpu_pct in samples.items()]
    assert [each and each["s"].cpu_pct for each in found] == [None, None, 9, 1, None]
