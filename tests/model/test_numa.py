"""The choice of NUMA nodes and dedicated cores."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from lucos.actors.ports import Sampled, VmSample
from lucos.common.errors import InputError
from lucos.environments.vefile.pending import pending_changes
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Hardware, Node, Resources, VmSpec, VmState
from lucos.model.numa import ANY_NODE, PLAIN, Allocator, Binding, NumaNode, dedicable
from lucos.model.vm.counted import shortage, total
from lucos.model.vm.tuning import CORES, THREADS
from lucos.resources.host.inventory import Inventory, Reservation


def host(smt: int = 2) -> tuple[NumaNode, ...]:
    """Two nodes of 32 cores. CPU N + 64 is the sibling of CPU N."""
    cores = [(core, core + 64)[:smt] for core in range(64)]
    memory_mib = {PLAIN: 1 << 18, "1G": 1 << 16}
    return tuple(NumaNode(n, dedicable(cores[32 * n :][:32], 12.5), memory_mib, 4 * smt) for n in (0, 1))


def vm(cpu: int, name: str = "v.a", **hardware: Any) -> VmSpec:
    return VmSpec(name, "v", "i", cpu, 4096, hardware=Hardware(**{"dedicated_cores": True, **hardware}))


@pytest.mark.parametrize(
    ("spec", "near", "nodes", "cpus"),
    [
        (vm(2), (), (0,), (4, 5)),
        (vm(4, threads=2), (), (0,), (4, 68, 5, 69)),
        (vm(2), (1,), (1,), (36, 37)),
        (vm(2, numa_nodes=2), (1,), (1, 0), (36, 4)),
        (vm(29), (), (ANY_NODE,), (*range(4, 32), 36)),
        (vm(57), (), (ANY_NODE,), ()),
        (vm(64, dedicated_cores=None, numa_nodes=1), (), (0,), ()),
    ],
)
def test_choices(spec: VmSpec, near: tuple[int, ...], nodes: tuple[int, ...], cpus: tuple[int, ...]) -> None:
    assert Allocator(host()).take(Binding(spec), near) == (spec, nodes, cpus)


@pytest.mark.parametrize("smt", [1, 2])
def test_a_vm_gets_cores_exactly_if_the_counts_admit_it_and_none_is_shared(smt: int) -> None:
    random, running = Random(smt), dict[str, Binding]()
    for step in range(300):
        cells, threads = random.choice((1, 2, 3)), random.choice((1, 2))
        spec = vm(cells * threads * random.randint(1, 9), f"v.a{step}", numa_nodes=cells, threads=threads)
        used = total(each.spec.counted for each in running.values())
        after = Allocator(host(smt)).take_all({**running, spec.id: Binding(spec)})
        assert running.items() <= after.items()
        assert bool(after[spec.id].cpus) != bool(shortage(spec.counted, {CORES: 56, THREADS: 56 * smt}, used))
        cores = [core for each in after.values() for core in {cpu % 64 for cpu in each.cpus}]
        assert len(cores) == len(set(cores))
        if after[spec.id].cpus:
            running = after
        else:
            del running[random.choice(sorted(running))]


def test_a_core_that_two_vms_have_stays_with_one() -> None:
    both = Allocator(host()).take_all(dict.fromkeys("ab", Binding(vm(1), (0,), (9,))))
    assert [each.cpus for each in both.values()] == [(9,), (4,)]


def test_a_host_counts_idle_cores_and_spreads_arrivals() -> None:
    inventory, idle = Inventory(Node("h1", Resources(12_800, 8192))), vm(4, huge_pages="1G")
    sample = VmSample(idle, VmState.RUNNING, wanted_pct=0.0)
    inventory.update(Sampled(0, 0.0, (sample,), counted={CORES: 56, THREADS: 112}, numa=host()), 0.0)
    assert inventory.node.capacity - inventory.load(0.0) == Resources(12_000, 8192)
    for node, spec in enumerate((vm(20, "v.b"), vm(20, "v.c"))):
        inventory.reservations[spec.id] = Reservation(spec, Resources(), "", 60.0)
        assert inventory.numa_nodes_for(spec) == (node,)


def written(keys: str) -> VmSpec:
    return parse_ve(f'[ve]\nname = "v"\nimage = "i"\n[[vm]]\nname = "a"\n{keys}').vms[0]


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ('huge_pages = "1G"\nmemory_mib = 1500', "multiple of 1024 as memory_mib"),
        ("numa_nodes = 2\ncpu = 3", "multiple of 2 as cpu"),
        ("dedicated_cores = true\ncpu_max = 4", "leave out cpu_max"),
    ],
)
def test_sizes_must_fit(keys: str, error: str) -> None:
    with pytest.raises(InputError, match=error):
        written(keys)


def test_a_change_waits_for_a_reboot_and_no_image_asks_for_cores() -> None:
    on, off = written("dedicated_cores = true"), written("dedicated_cores = false")
    assert [len(pending_changes(*pair)) for pair in ((on, off), (off, on), (written(""), off))] == [1, 1, 0]
    assert not Hardware().settled({"dedicated_cores": "true"}).tuning
