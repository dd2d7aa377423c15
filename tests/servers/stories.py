"""What histories are made of: stories that once lost data, and episodes that chance puts together."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from random import Random

from history import DATA, GOES_BACK, PLAIN, RESTARTS, A, B, History

from lucos.api import requests
from lucos.lab.campaign.observer import lacking

Story = Callable[[History], None]

# --- Stories ------------------------------------------------------------------------------------------------


def cable_pulled(h: History) -> None:
    """A VM with `restart` goes on elsewhere, with all that it has flushed."""
    h.begin(RESTARTS, A)
    host = h.host_of(A)
    with h.fault("cut", host):
        until_s = time.monotonic() + 25.0
        h.wait(lambda: h.host_of(A) in ("", host) and f"{A} runs nowhere else")
        time.sleep(max(0.0, until_s - time.monotonic()))
    h.calm()


def drain_and_leave_with_a_slow_copy(h: History) -> None:
    h.begin(PLAIN, A)
    host, there = h.host_of(A), "bs=1M count=48"
    h.must(f"exec {A} -- dd if=/dev/urandom of=/dev/vdb seek=100 {there} conv=fsync")
    digest = f"exec {A} -- 'dd if=/dev/vdb skip=100 {there} iflag=direct 2>/dev/null | busybox md5sum'"
    h.must(digest)
    before = h.said
    with h.fault("slow link", host):
        h.must(f"node drain {host}")
        h.must("leave --yes", host)
    with h.fault("cut", host):
        h.calm()
        h.must(digest)
        h.check(h.said == before, f"the data disk had {before}, and has {h.said}")
    h.away.add(host)
    h.join(host)


def stop_rm_and_run_while_cut_off(h: History) -> None:
    h.begin(PLAIN, A)
    host = h.host_of(A)
    with h.fault("cut", host):
        h.wait(lambda: any(n.name == host and n.status != "dead" for n in h.ask(requests.Nodes())))
        h.permit(A)
        for line in ("stop shop", "rm shop --yes", "run shop.luc"):
            h.check(not h.luc(line), f"luc {line} succeeded while {A} ran on {host}")
    h.wait(lambda: h.ask(requests.Ves()))
    h.calm()


def a_new_luc_finds_the_disks(h: History) -> None:
    h.begin(PLAIN, A)
    host = h.host_of(A)
    for machine in h.servers.machines.values():
        machine.sh("systemctl stop luc-agent luc-registry")
    h.servers.machines[host].sh(f"virsh destroy {A}")
    for name in h.hosts:
        h.must("leave --force --yes", name)
    h.away = {*h.hosts[1:]}
    h.must("init")
    for name in h.hosts[1:]:
        h.join(name)
    h.wait(lambda: {A, "data"} - {row.name for row in (*h.ask(requests.Disks(volumes=True)), *h.set_aside())})
    h.permit(A)  # luc run begins with the image
    h.calm()


STORIES = (
    cable_pulled,
    drain_and_leave_with_a_slow_copy,
    stop_rm_and_run_while_cut_off,
    a_new_luc_finds_the_disks,
)

# --- Episodes, whose commands may fail ----------------------------------------------------------------------


def stop_and_start(h: History) -> None:
    h.luc(h.random.choice(("stop shop", f"stop {A}", f"kill {A} --yes")))
    h.luc("start shop")


def rm_and_undo(h: History) -> None:
    h.permit(*h.vms)
    before = h.held()
    if h.luc("rm shop --yes") and h.luc("undo shop --yes"):  # else it might undo an earlier command
        h.calm()
        h.expect({volume: before[volume] for volume in h.volumes}, "luc undo")


def rm_and_run(h: History) -> None:
    h.permit(*h.vms)
    h.luc(h.random.choice(("rm shop --yes", f"rm {A} --yes")))


def rm_and_keep_the_disks(h: History) -> None:
    h.permit(*h.vms)
    before = h.held()[A]
    if h.luc("rm shop --yes --keep-disks"):
        whole = not lacking(h.poll("shop-a"), before)
        h.check(whole or h.went_back(A, before), "the image that luc rm has kept lacks blocks")


def rm_and_purge(h: History) -> None:
    h.permit(*h.vms)
    removed = h.luc("rm shop --yes")
    h.give_up(*(h.vms if removed else ()))
    if removed:
        h.luc("disk purge --yes")
        h.luc("image gc")


def apply_another_file(h: History) -> None:
    h.permit(B)
    h.describe(*((A,) if B in h.vms else (A, B)))
    h.luc("apply shop.luc --yes")


def checkpoint_and_restore(h: History, *, undo: bool = False) -> None:
    before = {volume: h.held()[volume] for volume in h.volumes}
    if not h.luc("checkpoint shop"):
        return
    time.sleep(2.0)  # for blocks that the checkpoint lacks
    h.permit(*h.volumes)
    later = {volume: h.held()[volume] for volume in h.volumes}
    if h.luc("restore shop --yes"):
        h.calm()
        h.expect(before, "luc restore")
        h.permit(*h.volumes)
        if undo and h.luc("undo shop --yes"):
            h.calm()
            h.expect(later, "luc undo")


def restore_and_undo(h: History) -> None:
    checkpoint_and_restore(h, undo=True)


def suspend_and_resume(h: History) -> None:
    h.luc("suspend shop")
    h.luc("resume shop")


def migrate(h: History) -> None:
    here = h.host_of(A)
    h.luc(f"migrate {A} {h.random.choice([host for host in h.hosts if host != here])}")


def detach_and_attach(h: History) -> None:
    h.luc("disk detach data")
    h.luc(f"disk attach data {A}")


def snapshot_and_revert(h: History) -> None:
    before = h.held()[DATA]
    if h.luc("disk snapshot data"):
        snapshot = next(word for word in h.said.split() if "@" in word).rstrip(":")
        h.luc("disk detach data")
        h.permit(DATA)
        h.reverted = True
        if h.luc(f"disk revert {snapshot} --yes"):
            h.calm()
            h.expect({DATA: before}, "luc disk revert")


def disk_rm_and_recover(h: History) -> None:
    before, others = h.held()[DATA], {row.id for row in h.set_aside(DATA)}
    h.luc("disk detach data")
    h.permit(DATA)
    if h.luc("disk rm data --yes"):
        (row,) = (row for row in h.set_aside(DATA) if row.id not in others and row.why == "removed")
        if h.luc(f"disk recover {row.id}"):
            h.calm()
            h.expect({DATA: before}, "luc disk recover")


def image_commands(h: History) -> None:
    h.luc(f"checkpoint {A}")
    h.luc(f"image clone {A} copy")
    for volume in (A, DATA):
        h.check(not h.luc(f"image rm {volume} --yes"), f"luc image rm has removed {volume}, which is in use")
    h.luc("image gc")


def drain(h: History) -> None:
    host = h.host_of(A)
    h.luc(f"node drain {host}")
    h.insist(f"node undrain {host}")


def wait(_: History) -> None:
    """The fault alone."""


# --- Episodes that bring their own faults -------------------------------------------------------------------


def leave_and_join(h: History) -> None:
    host = h.host_of(A)
    h.must(f"node drain {host}")
    h.away.add(host)
    h.insist("leave --yes", host)
    h.calm()
    h.join(host)


def remove_a_host_that_returns(h: History) -> None:
    host = h.host_of(A)
    if h.kind != RESTARTS:
        h.permit(*h.volumes)
    with h.fault("power cut", host):
        h.insist(f"node remove {host} --yes")
        if h.kind == PLAIN:
            h.check(not h.luc(f"start {A}"), f"{A} has started without its newest data")
            h.insist("start shop --from-store")
        h.calm()
    h.away.add(host)
    h.insist("leave --yes", host)
    h.join(host)


def recover_the_registry(h: History) -> None:
    keeps = [m.name for m in h.servers.machines.values() if (m.root / "var/lib/luc/etcd.env").exists()]
    survivor, first, second = h.random.sample(keeps, 3)
    if h.kind == GOES_BACK:
        h.permit(*h.volumes)
    with h.fault("power cut", first), h.fault("power cut", second):
        h.must("recover --yes", survivor)


EPISODES = (
    stop_and_start, rm_and_undo, rm_and_run, rm_and_keep_the_disks, rm_and_purge, apply_another_file,
    checkpoint_and_restore, restore_and_undo, suspend_and_resume, migrate, detach_and_attach,
    snapshot_and_revert, disk_rm_and_recover, image_commands, drain, wait,
)  # fmt: skip
OF_HOSTS = (leave_and_join, remove_a_host_that_returns, recover_the_registry)
# Episodes for ctrl-C, each with the number of the command that gets it.
CUT_SHORT = (
    (stop_and_start, 1), (stop_and_start, 2), (rm_and_run, 1), (rm_and_undo, 2), (checkpoint_and_restore, 1),
    (checkpoint_and_restore, 2), (suspend_and_resume, 1), (suspend_and_resume, 2), (migrate, 1),
    (detach_and_attach, 1), (detach_and_attach, 2), (drain, 1),
)  # fmt: skip
FAULTS = (
    "cut",
    "power cut",
    "slow link",
    "ctrl-C",
    "cut",
    "power cut",
    "agent killed",
    "disk service killed",
)


@contextmanager
def _ctrl_c(h: History, command: int = 1) -> Iterator[None]:
    h.counts["fault: ctrl-C"] += 1
    h.interrupts_in = command
    yield
    h.interrupts_in = 0
    time.sleep(5.0)  # the work goes on, and nothing tells when it first shows


def _under(h: History, fault: str) -> AbstractContextManager[None]:
    if fault == "ctrl-C":
        return _ctrl_c(h)
    if h.kind == GOES_BACK:
        h.permit(*h.volumes)
    host = h.host_of(A) if h.random.random() < 0.8 else h.desk()
    held_s = {"cut": h.random.choice((5.0, 20.0)), "power cut": 10.0, "slow link": 15.0}.get(fault, 0.0)
    return h.meanwhile(fault, host, h.random.uniform(0.0, 3.0), held_s)


def _tell(kind: str, vms: tuple[str, ...], first: Story, second: Story, fault: str, h: History) -> None:
    h.begin(kind, *vms)
    first(h)
    h.calm()
    with _under(h, fault):
        second(h)
    h.calm()


def _cut_short(before: Story, episode: Story, command: int, h: History) -> None:
    before(h)
    with _ctrl_c(h, command):
        episode(h)
    h.calm()


def _deck(cards: tuple[object, ...], random: Random) -> Iterator:
    """Each card comes once before any comes again, so few histories cover all."""
    while True:
        yield from random.sample(cards, len(cards))


def draw(seed: int) -> Iterator[tuple[str, Story]]:
    """Histories with their titles: the stories, then one episode in peace and one under a fault.

    Every second one of these ends with an episode that ctrl-C cuts short.
    """
    yield from ((story.__name__, story) for story in STORIES)
    random = Random(seed)
    kinds, faults = _deck((PLAIN, PLAIN, RESTARTS, RESTARTS, GOES_BACK), random), _deck(FAULTS, random)
    firsts, seconds = _deck(EPISODES[:-1], random), _deck(EPISODES, random)
    of_hosts = _deck(OF_HOSTS, random)
    thirds = _deck(CUT_SHORT, Random(f"{seed} ctrl-C"))
    for turn in _deck((0, 1, 2, 3), random):
        kind, fault, first, second = (
            next(kinds),
            next(faults),
            next(firsts if turn else of_hosts),
            next(seconds),
        )
        vms = (A, B) if random.random() < 0.2 else (A,)
        title = f"{kind}: {first.__name__}, then {second.__name__} with {fault}"
        story: Story = partial(_tell, kind, vms, first, second, fault)
        if turn % 2:
            third, command = next(thirds)
            title += f", then {third.__name__} with ctrl-C at command {command}"
            story = partial(_cut_short, story, third, command)
        yield title, story
