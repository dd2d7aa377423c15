"""Local users read nothing that LUC OS keeps on a host: tried as one of them, on folders that it made."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from lucos.actors.ports import RegistryPut
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.cluster.file_permissions import keep_private
from lucos.cluster.join.setup import SetupOptions, found, write_files
from lucos.control.config import AgentConfig, load_config
from lucos.hypervisors.common.ledger import Ledger
from lucos.images.stores.files import FileStore
from lucos.model import CloudInit, VmSpec
from lucos.storage.library import Library

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="becomes another user")

NOBODY = 65534
SECRET = VmSpec("shop.db", "shop", "debian", cloud_init=CloudInit("#!/bin/sh\npassword=hunter2\n"))


@pytest.fixture
def host() -> Iterator[Path]:
    """A folder that all users can enter, with the usual umask of an administrator's shell."""
    folder = Path(tempfile.mkdtemp())
    folder.chmod(0o755)
    old = os.umask(0o022)
    yield folder
    os.umask(old)
    shutil.rmtree(folder)


def readable(host: Path) -> list[str]:
    """What a local user can read below the folder, also by guessing names."""
    paths = [str(path.relative_to(host)) for path in host.rglob("*")]
    script = 'while read -r path; do if [ -r "$path" ]; then echo "$path"; fi; done'
    done = subprocess.run(
        ["sh", "-c", script],
        input="\n".join(paths) + "\n",
        cwd=host,
        user=NOBODY,
        group=NOBODY,
        extra_groups=[],
        capture_output=True,
        text=True,
        check=True,
    )
    assert len(paths) > 10
    return done.stdout.splitlines()


def fill(host: Path) -> AgentConfig:
    """Have the product make its folders; images and registry are where several hosts could share them."""
    config = load_config(write_files(host / "etc", SetupOptions("h1", "192.0.2.1"), ()))
    config = msgspec.structs.replace(
        config,
        agent=msgspec.structs.replace(
            config.agent, state_dir=str(host / "state"), socket=str(host / "run/agent.sock")
        ),
    )
    with closing(Library(host / "state")) as images:
        images.blobs.create(3, chunks=[(0, b"abc")], note="a disk")
    use(host)
    Ledger(host / "state/running", host / "run/boot").note("disk", SECRET)
    return config


def use(host: Path) -> None:
    with closing(FileStore(host / "images")) as store:
        store.put([("chunks/ab/abc", b"a guest's data"), ("names/web", b"{}")])
    with closing(SqliteRecords(host / "registry.db")) as registry:
        assert registry.answer(RegistryPut(1, "ve/shop", b"secret", 0), 0.0).ok


def test_what_is_made_is_for_root_alone(host: Path) -> None:
    config = fill(host)
    found(host / "joined", SetupOptions("h1", "192.0.2.1", state_dir=str(host / "state")))
    keep_private(config)
    assert readable(host) == ["run"]  # systemd makes that one, and lets nobody list it


def test_what_earlier_releases_left_open_is_closed_at_the_next_start(host: Path) -> None:
    config = fill(host)
    for path in host.rglob("*"):
        path.chmod(0o755 if path.is_dir() else 0o644)
    assert "registry.db" in readable(host)
    assert any(path.startswith("images/chunks/") for path in readable(host))
    keep_private(config)
    with closing(FileStore(host / "images")), closing(SqliteRecords(host / "registry.db")) as registry:
        assert registry.answer(RegistryPut(2, "ve/blog", b"secret", 0), 0.0).ok
        assert sorted(readable(host)) == ["images", "run"]
