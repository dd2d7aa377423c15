"""A guest migrates between two one-host sites, under KVM and AppArmor: `make test-kvm-sites`."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from test_under_kvm import BOOT_ID, booted, denials, guest, write
from whole_server import Rack, Server

from lucos.images.mini import build_mini

SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[network]\n[[vm]]\nname = "db"\nmemory_mib = 128\n'
QUESTION = f"echo 3 >/proc/sys/vm/drop_caches; cat /disk/orders; {BOOT_ID}"


def test_a_guest_migrates_to_another_site():
    with closing(Rack.in_cache()) as rack:
        build_mini(rack.folder / "mini.raw", progress=print)
        rack.build([rack.folder / "mini.raw"])
        with ThreadPoolExecutor() as threads:
            list(threads.map(Server.boot, rack.servers))
        h1, h2 = rack.servers
        join = re.search(r"luc (?:cluster )?(join \S+ \S+)", h1.sh("luc cluster create --site paris 2>&1"))[1]
        said = h2.sh(f"date -s @{h1.sh('date +%s')}; luc cluster {join} --site lyon --autonomous 2>&1")
        token = re.search(r"luc_\S+", said)[0]
        write(h1, "shop.luc", SHOP)
        h1.sh(f"luc image import mini.raw --name mini; luc run shop.luc; echo {token} | luc site login")
        booted(h1, "shop.db")
        answer = guest(h1, "shop.db", f"echo order >/disk/orders; sync; {QUESTION}")

        try:
            h1.sh("luc migrate shop.db lyon")
        finally:
            assert denials(h1) + denials(h2) == ""

        assert h2.sh("virsh dumpxml shop.db").startswith("<domain type='kvm'")
        assert h2.sh("cat /proc/$(cat /run/libvirt/qemu/shop.db.pid)/attr/current").endswith("(enforce)")
        assert guest(h2, "shop.db", QUESTION) == answer
