"""What a real guest wrote to its disk and its data disk: through checkpoints, a sleep, and killed hosts."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from guest_lab import BOOT_S, GuestLab

from lucos.api import Client, requests
from lucos.lab import cgroups, lab_down, lab_kill, lab_revive, lab_together, lab_up
from lucos.lab.processes import wait_until
from lucos.lab.record import read_record

pytestmark = pytest.mark.lab


@pytest.fixture
def three(tmp_path: Path) -> Iterator[GuestLab]:
    """The VM runs on h2 or h3, as h1 answers the commands."""
    lab = GuestLab(f"d{os.getpid()}", tmp_path)
    try:
        lab_together(lab_up(lab.name, nodes=3, cpus=1.0))
        lab.luc("image", "build", "mini")
        lab.luc("node", "drain", "h1")
        disk = f'[[disk]]\nname = "{lab.name}-data"\nvm = "web"\nsize_gib = 1\n'
        lab.run(f'{disk}[reliability]\nrestart = "on-failure"\n', image="mini")
        yield lab
        lab.luc("rm", "-y", lab.ve)
        lab.luc("disk", "rm", "-y", f"{lab.name}-data")
    finally:
        lab_down(lab.name)
        lab.remove_images()


def write(lab: GuestLab, word: str) -> None:
    lab.sh(f"echo {word} | dd of=/disk/word conv=fsync && echo {word} | dd of=/dev/vdb conv=fsync && sync")


def words(lab: GuestLab) -> list[str]:
    return lab.sh("echo 3 >/proc/sys/vm/drop_caches; cat /disk/word; head -n 1 /dev/vdb").split()


def replicate(lab: GuestLab) -> None:
    lab.file.write_text(lab.file.read_text().replace("[[vm]]", 'durability = "replicated"\n[[vm]]'))
    lab.luc("apply", str(lab.file), "-y")


def boot(lab: GuestLab) -> str:
    return lab.sh("cat /proc/sys/kernel/random/boot_id")


def test_data_disks_go_back_and_wake_with_their_vm(three: GuestLab) -> None:
    write(three, "one")
    first = boot(three)
    three.luc("checkpoint", three.ve, "--memory")
    write(three, "two")
    three.luc("checkpoint", f"{three.ve}.web")
    three.elsewhere("suspend", "resume")
    assert (words(three), boot(three)) == (["two", "two"], first)
    three.luc("restore", three.ve, "--checkpoint", "1", "-y")
    assert (words(three), boot(three)) == (["one", "one"], first)


def test_a_killed_host_costs_a_replicated_vm_nothing(three: GuestLab) -> None:
    def nothing_to_lose() -> bool:
        """A migration and a failover each leave the VM degraded for a while."""
        names = "web", f"{three.name}-data"
        return all("nothing that its guest has flushed" in three.luc("info", name) for name in names)

    write(three, "one")
    replicate(three)
    write(three, "two")
    three.luc("migrate", "web", "h2" if three.host == "h3" else "h3")
    assert words(three) == ["two", "two"]
    for word in ("three", "four"):
        write(three, word)
        wait_until(nothing_to_lose, BOOT_S, "replicas in sync", poll_s=0.5)
        host = three.host
        lab_kill(three.name, host)
        assert words(three) == [word, word]
        lab_revive(three.name, host)
    three.elsewhere("stop", "start")
    assert words(three) == ["four", "four"]


@pytest.mark.slow
def test_sealed_checkpoints_survive_a_migration_and_a_killed_host(three: GuestLab) -> None:
    here = Client(read_record(three.name).host("h1").agent_socket)

    def wait_replicated() -> None:
        wait_until(
            lambda: three.luc("disk", "ls").count("replicated to") == 2, BOOT_S, "replicas", poll_s=1.0
        )

    def seal_images() -> set[str]:
        return {it.name for it in here.call(requests.Images(everything=True)).images if "+seal" in it.name}

    before = seal_images()
    for word in ("one", "two"):
        write(three, word)
        wait_replicated()
        three.luc("checkpoint", "create", three.ve)
    images = [image for row in here.call(requests.Checkpoints(three.ve)) for image in row.images.values()]
    assert [image.partition("@")[2].isdecimal() for image in images] == [True] * 4
    assert len(seals := seal_images() - before) == 4
    three.luc("migrate", "web", "h2" if three.host == "h3" else "h3")
    write(three, "three")
    wait_replicated()
    three.luc("checkpoint", "restore", three.ve, "--checkpoint", "1", "-y")
    assert words(three) == ["one", "one"]
    assert [row.safety for row in here.call(requests.Disks(set_aside=True))] == [
        f"a layer of the restored disk on {three.host}"
    ] * 2
    three.luc("trash", "restore", "ve", three.ve, "-y")
    wait_replicated()
    three.luc("image", "tag", images[-1], "good")
    assert "good" in three.luc("image", "log", images[-1].partition("@")[0])
    lab_kill(three.name, host := three.host)
    assert words(three) == ["three", "three"]
    for number, word in (("1", "one"), ("2", "two")):
        three.luc("checkpoint", "restore", three.ve, "--checkpoint", number, "-y")
        assert words(three) == [word, word]
        three.luc("checkpoint", "rm", three.ve, number, "-y")
    assert not seals & seal_images()
    lab_revive(three.name, host)


@pytest.mark.slow
def test_commands_take_seals_as_versions(three: GuestLab, tmp_path: Path) -> None:
    here, data = Client(read_record(three.name).host("h1").agent_socket), f"{three.name}-data"

    def seal(word: str) -> str:
        write(three, word)
        three.luc("checkpoint", "create", three.ve, "--note", word)  # so that it is kept
        image = here.call(requests.Checkpoints(three.ve))[-1].images[f"{data}+disk"]
        last = here.call(requests.ImageVersions(f"{data}+disk"))[0]
        assert (f"{data}+disk@{last.version}", last.changed_bytes) == (image, None)
        return image

    write(three, "zero")
    wait_until(lambda: three.luc("disk", "ls").count("replicated to") == 2, BOOT_S, "replicas", poll_s=1.0)
    first = seal("one")
    assert three.luc("disk", "ls").count("replica not fetched: no cache") == 2
    three.luc("image", "export", seal("two"), str(tmp_path / "two.raw"))
    with (tmp_path / "two.raw").open("rb") as file:
        assert file.read(4) == b"two\n"
    assert here.call(requests.DiffImages(first, seal("three"))).ranges
    three.luc("disk", "create", f"{data}2", "--image", seal("four"))
    copy = f"{three.name}-copy"
    root = here.call(requests.Checkpoints(three.ve))[-1].images[f"{three.ve}.web"]
    (file := tmp_path / "copy.toml").write_text(
        f'[ve]\nname = "{copy}"\nimage = "{root}"\n[[vm]]\nname = "a"\nmemory_mib = 96\n'
    )
    three.luc("run", str(file))
    read = "exec", f"{copy}.a", "--", "cat", "/disk/word"
    wait_until(lambda: "four" in three.attempt(*read).stdout, BOOT_S, "the copy's data", poll_s=1.0)
    three.luc("rm", "-y", copy)
    three.luc("disk", "detach", data)
    three.luc("disk", "revert", first.replace("+disk", ""), "-y")
    three.luc("disk", "attach", data, f"{three.ve}.web")
    assert words(three) == ["four", "one"]


def test_a_replicated_vm_runs_on_alone_and_gets_a_replica_again(three: GuestLab) -> None:
    first, host = boot(three), three.host
    replicate(three)
    record = read_record(three.name).host(host)
    service = cgroups.main_pid(record.cgroup("disks"))
    os.kill(service, signal.SIGKILL)
    write(three, "one")
    here, others = Client(record.agent_socket), {"h1", "h2", "h3"} - {host}

    def at_risk() -> bool:
        return bool(here.call(requests.Ps(three.ve))[0].at_risk)

    for other in others:
        lab_kill(three.name, other)
    line = "echo two | dd of=/disk/word conv=fsync && echo two | dd of=/dev/vdb conv=fsync && sync"
    assert here.call(requests.Exec(three.ve, line, BOOT_S), answer_timeout_s=BOOT_S)[0].code == 0
    wait_until(at_risk, BOOT_S, "the word that it is at risk", poll_s=0.5)
    for other in others:
        lab_revive(three.name, other)
    wait_until(lambda: not at_risk(), BOOT_S, "a replica", poll_s=0.5)
    assert boot(three) == first
    lab_kill(three.name, host)
    assert words(three) == ["two", "two"]
