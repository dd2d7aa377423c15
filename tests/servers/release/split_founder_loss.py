"""A site loses its founder just after the commit of its split: `make test-split`."""

import shutil
from contextlib import closing

import pytest
from site_split import SPLIT, run_in, start_split, wait_phase

from sites import Site, Sites, join_line, wait
from support.stock_debian import newest_package, with_package

NANTES = Site("nantes", ["h1", "h2"])


@pytest.fixture
def luc(bed, request):
    servers = Sites(bed, bed.up(3, with_package(newest_package())), [NANTES])
    servers.watch([NANTES.guest])
    with closing(servers.observer):
        yield servers
    for machine in servers.machines.values() if request.session.testsfailed else ():
        print(machine.sh(f"luc {SPLIT}; luc ps; journalctl -u luc-agent -u luc-disks -n 40"))


def test_the_deputy_continues_with_the_guest_of_the_founder(luc, guest_disk):
    luc.luc("h3", "cluster create --site paris")
    for host in NANTES.hosts:
        luc.luc(host, "cluster", join_line(luc, "h3"), "--site nantes")
    shutil.copy(guest_disk, luc.machines["h3"].root / "root")
    luc.luc("h3", "image import", guest_disk.name, "--name mini")
    run_in(luc, NANTES, "in-nantes", "tick+blocks")
    start_split(luc)
    wait_phase(luc, "voters")
    luc.sh("h1", "chmod -x /usr/bin/etcd")  # the founder gets no further than the commit
    wait_phase(luc, "committed")
    luc.wait_flushed()
    luc.machines.pop("h1").cut()

    wait("the advice", lambda: "luc cluster recover on h2" in luc.refused("h2", "ps"))
    luc.luc("h2", "cluster recover --yes")
    luc.luc("h2", "host rm h1 --yes")
    wait("the failover", lambda: luc.observer.last(NANTES.guest).host == "h2")
    luc.wait_flushed()
    assert luc.observer.ran_twice == luc.observer.ledger.damaged == luc.observer.ledger.setbacks() == []
    assert "nantes is autonomous" in luc.luc("h3", SPLIT, "--yes")
