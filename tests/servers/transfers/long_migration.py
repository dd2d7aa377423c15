"""A VM with a network migrates between two stock servers, and its disk copy lasts over a minute."""

import time
from concurrent.futures import ThreadPoolExecutor, wait

from loaded_servers import booted

from servers import figures
from sites import wait as wait_for

LINK_MBIT, SLOW_S = 2, 70.0
DATA_MIB = 32  # about twice of what the slow link carries


def test_the_destination_keeps_its_network_during_a_long_disk_copy(bed, pytestconfig):
    with ThreadPoolExecutor(1) as thread, booted(bed, 2, pytestconfig) as luc:
        luc.create("h2")
        luc.run("shop", "h1 h2")
        data, boot, destination = luc.fill("shop", DATA_MIB), luc.boot_id("shop"), luc.machines["h2"]

        destination.throttle(LINK_MBIT)
        began_s = time.monotonic()
        migration = thread.submit(luc.luc, "h1", "migrate shop.db h2 --watch")
        wait_for("the disk copy", lambda: migration.done() or destination.throttled_bytes() > 1 << 19)
        assert not wait([migration], SLOW_S).done, migration.result()
        destination.throttle(None)
        assert "%" in migration.result()
        figures.append(f"the migration lasted {time.monotonic() - began_s:.0f} s")

        assert (luc.host_of("shop"), luc.boot_id("shop")) == ("h2", boot)
        luc.check("shop", data)
        # Only now: a published port gives every host the network.
        luc.luc("h1", "apply --yes", luc.describe("shop", more='[[publish]]\nport = 7\nto = "db"'))
        wait_for("an echo of the guest", lambda: luc.echoes(luc.machines["h1"].address, 7))
