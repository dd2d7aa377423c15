"""A replica of the last release takes over after the upgrade: `make test-release-replica`.

There are only two hosts, as a third may get a new copy of a small disk while the replica's host is upgraded.
"""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from upgrade import previous_package
from upgrade_and_restore import DIGEST, STILL, scribble, wait_for_replicas

from backups import guest, home, sh
from servers import Servers
from support.machines.releases import LAST_RELEASE
from support.stock_debian import newest_package, with_package

BIRTH = "stat -c '%n %w' /var/lib/luc/replicas/*/disk"


@pytest.fixture(scope="module")
def luc(bed):
    servers = Servers(bed, bed.up(2, with_package(previous_package(LAST_RELEASE))))
    servers.set_up()
    return servers


def test_a_replica_of_the_last_release_is_kept_and_takes_over(luc):
    def upgrade(host):
        shutil.copy(newest_package(), home(luc, host) / "new.deb")
        luc.machines[host].sh("apt-get install -qqy --no-install-recommends ./new.deb")

    (home(luc) / "still.luc").write_text(STILL)
    sh(luc, "h1", "luc run still.luc")
    if luc.where()["still.vm"] != "h2":
        sh(luc, "h1", "luc migrate still.vm h2")
    scribble(luc, "still.vm", 1000)
    wait_for_replicas(luc, 1)
    replica = sh(luc, "h1", BIRTH)
    with ThreadPoolExecutor() as threads:
        list(threads.map(upgrade, luc.machines))
    flushed = scribble(luc, "still.vm", 10)
    wait_for_replicas(luc, 1)
    assert sh(luc, "h1", BIRTH) == replica
    luc.machines["h2"].cut()
    assert guest(luc, "still.vm", DIGEST) == flushed
