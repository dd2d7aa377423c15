"""Stock servers install and upgrade from `make repository`: `make test SUITE=repository`.

h1 has Debian 12 and runs nginx. h2 has Debian 13, whose apt verifies with sqv. The tests follow each other.
"""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from tutorial import LONG_S, block, boot_id, check_compiled_core, check_web_ui, start_cluster
from upgrade_command import later_package, read_until, upgrading, versions

from servers import Servers
from support.apt_repository import flip_bit, new_publisher
from support.stock_debian import newest_package, with_dependencies

MORE = ("etcd-server", "curl", "unattended-upgrades", "nginx")  # a bed reaches no Debian mirror
PORT = 8080  # the tutorial publishes port 80
SOURCE = "/etc/apt/sources.list.d/luc.list"


@pytest.fixture(scope="module")
def luc(bed):
    bed.up(1, with_dependencies(newest_package(), 12, MORE))
    machines = bed.up(2, with_dependencies(newest_package(), 13, MORE))
    for machine in machines:
        machine.sh("systemctl stop etcd nginx apt-daily.timer apt-daily-upgrade.timer")
        machine.sh("rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")
        machine.sh("echo 'APT::Get::Assume-Yes true; Acquire::http::Proxy DIRECT;' >/etc/apt/apt.conf.d/zz")
    machines[0].sh(f"sed -i 's/80 default/{PORT} default/' /etc/nginx/sites-enabled/*; systemctl start nginx")
    return Servers(bed, machines)


@pytest.fixture(scope="module")
def www(luc):
    return luc.machines["h1"].root / "var/www/html"


@pytest.fixture(scope="module")
def publisher():
    with new_publisher() as publisher:
        yield publisher


@pytest.fixture(scope="module")
def next_version(luc, www, publisher):
    version = later_package(luc, luc.bed.folder, "next")
    publisher.publish(luc.machines["h1"].root / "root/next.deb", www)
    return version


def test_both_releases_of_debian_install_the_package(luc, www, publisher):
    publisher.publish(newest_package(), www)
    url = f"http://{luc.machines['h1'].address}:{PORT}"
    script = block("Install from an apt repository").replace("https://apt.example.org", url)
    with ThreadPoolExecutor() as pool:
        for said in pool.map(lambda it: it.sh(f"set -e; exec 2>&1; {script}", LONG_S), luc.machines.values()):
            assert f"W: {url}" not in said.replace("Warning:", "W:")
    assert "/sqv" in luc.machines["h2"].sh("apt-get update -o Debug::pkgAcquire::Worker=1 2>&1")


def test_vms_run_on_the_compiled_core(luc):
    start_cluster(luc)
    assert boot_id(luc)
    check_compiled_core(luc)


def test_the_web_ui_is_served(luc):
    check_web_ui(luc)


def test_routine_upgrades_of_debian_leave_the_package_alone(luc, next_version):
    everything = """echo 'Unattended-Upgrade::Origins-Pattern {"origin=*";};' >>/etc/apt/apt.conf.d/zz"""
    for machine in luc.machines.values():
        machine.sh(f"{everything}; apt update && apt full-upgrade && unattended-upgrade")
        assert f"({next_version} " in machine.sh("apt install --simulate luc/luc")
    assert next_version not in versions(luc)


def test_a_changed_package_is_refused(luc, www, next_version):
    (package,) = www.rglob("*.next_*.deb")
    flip_bit(package)
    assert "not the package that its publisher signed" in luc.refused("h2", "cluster upgrade")
    with pytest.raises(RuntimeError, match="Hash Sum mismatch"):
        luc.machines["h1"].sh("apt download luc/luc")
    flip_bit(package)


def test_a_source_without_a_valid_signature_is_refused(luc, www):
    signed = www / "dists/luc/InRelease"
    text = signed.read_text()
    signed.write_text(text.replace("Label: LUC", "Label: CUL"))
    assert "apt cannot verify the source" in luc.refused("h2", "cluster upgrade")
    luc.machines["h2"].sh(f"sed -i 's/]/ trusted=yes]/' {SOURCE}")
    assert "does not authenticate" in luc.refused("h2", "cluster upgrade")
    luc.machines["h2"].sh(f"sed -i 's/ trusted=yes//' {SOURCE}")
    later_s = signed.stat().st_mtime + 1  # HTTP dates have whole seconds, and apt has kept the changed file
    signed.write_text(text)
    os.utime(signed, (later_s, later_s))


def test_one_interrupted_download_upgrades_all_hosts(luc, next_version):
    h1, h2 = luc.machines.values()
    boot, cache = boot_id(luc), h2.root / "var/cache/luc/packages"
    h1.sh(": >/var/log/nginx/access.log")
    h2.throttle(2, (PORT,))
    with upgrading(luc, "h2") as process:
        read_until(process, "downloading")
        luc.wait(lambda: any(it.stat().st_size > 1 << 20 for it in cache.iterdir()), "a part of the package")
        os.killpg(process.pid, signal.SIGINT)
        read_until(process, "interrupted")
    h2.throttle(None)
    print(luc.luc("h2", "cluster upgrade", timeout_s=LONG_S))
    assert "all hosts run" in luc.luc("h2", "cluster upgrade --to", next_version)
    assert (versions(luc), boot_id(luc)) == ([next_version] * 2, boot)
    statuses = h1.sh("grep -F .deb /var/log/nginx/access.log | cut -d ' ' -f 9")
    assert sorted(statuses.split()) == ["200", "206"]
