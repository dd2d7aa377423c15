"""A stock server installs the last commit with pip, as the tutorial says: `make test SUITE=pip`."""

import re

import pytest
from tutorial import block, boot_id, check_compiled_core, check_web_ui, start_cluster

from servers import Servers
from support.stock_debian import (
    ROOT,
    inside,
    mounted,
    newest_package,
    run,
    share_pip_settings,
    with_dependencies,
)

APT, DISABLE_ETCD, *PIP = block("Install with pip").replace("\\\n", "").splitlines()
PACKAGES = {*APT.split()[2:]}
DEPENDS = {
    *re.findall(r"[:,] ([\w-]+)", re.findall("Depends.*", (ROOT / "packaging/debian/control").read_text())[0])
}


@pytest.fixture(scope="module")
def luc(bed, pytestconfig):
    """pip runs before the boot, because a bed reaches no package index."""
    more = sorted(PACKAGES - DEPENDS | {"etcd-server"})
    layers = with_dependencies(newest_package(), pytestconfig.getoption("debian"), (*more,))
    installed = bed.folder / f"pip-{bed.name}"
    with mounted(layers, installed) as root:
        run("git", "clone", "-q", "--bare", "--no-hardlinks", ROOT, root / "srv/luc.git")
        assert not (root / "srv/luc.git/shallow").exists(), "pip's partial clone would fork without end"
        script = "\n".join(["update-ca-certificates", *PIP, "rm -r /srv/luc.git"])
        trust = "--setenv=NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt"
        inside(root, script.replace("URL", "file:///srv/luc.git"), trust, *share_pip_settings(root))
    (machine,) = bed.up(1, [installed, *layers])
    machine.sh(DISABLE_ETCD)
    return Servers(bed, [machine])


def test_the_tutorial_names_what_the_package_depends_on():
    assert {"python3", "python3-libvirt", "mount", "systemd", "debconf"} >= DEPENDS - PACKAGES


def test_vms_run_on_the_compiled_core(luc):
    start_cluster(luc)
    assert boot_id(luc)
    check_compiled_core(luc)


def test_the_web_ui_is_served(luc):
    check_web_ui(luc)
