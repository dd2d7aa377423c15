"""`luc cluster leave` deletes a real replica only after the cluster has confirmed the hand-over."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.api.errors import write_ending
from lucos.cluster import etcd
from lucos.cluster.disk_service import IMAGES
from lucos.cluster.join import host_detection, leave, setup, systemd
from lucos.cluster.join.revocation import Removed
from lucos.common.errors import Refused
from lucos.control.config import LAB_REGISTRY, AgentConfig, Identity, RegistryConfig
from lucos.disks.pools.table import PoolChange, PoolTable
from lucos.disks.store.upkeep import release
from lucos.model.vm.volume import seal_image
from lucos.storage.settings import FETCHED
from support.images.disk_hosts import ROOT
from support.storage.sealed_vm import SealedVm


class Leaver:
    """The stopped host that has the replica of a VM with a sealed checkpoint."""

    def __init__(self, vm, directory, patch):
        self.vm, self._directory = vm, directory
        node = vm.host.replica(vm.name)
        self.host = host = next(each for each in vm.hosts if each.name == node)
        (record,) = host.disks.generations.journals(ROOT)
        self.replica = host.disks.replication.secondaries.file(record.replica).resolve().parent
        vm.burn(vm.host)
        host.stop()
        self.socket = str(directory / "agent")
        self.bases = [host.folder / IMAGES, host.folder / FETCHED]
        for folder in (directory, *self.bases):
            folder.mkdir()
        config = AgentConfig(Identity(node, "192.0.2.1", state_dir=str(host.folder), socket=self.socket))
        patch.setattr(setup, "member_config", lambda _: config)
        patch.setattr(setup, "authority_of", lambda _: b"cluster")
        patch.setattr(leave, "Client", Mock())
        for module, name in (
            *((leave, "_own_vms"), (leave, "write_names"), (etcd, "end")),
            *((host_detection, "check_root"), (systemd, "systemd_runs")),
        ):
            patch.setattr(module, name, lambda *_: None)

    def leave(self, *, force=False):
        leave.leave(self._directory, print, force=force, images=True)

    def leave_halfway(self, *, force):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(etcd, "end", Mock(side_effect=KeyboardInterrupt))
            with pytest.raises(KeyboardInterrupt):
                self.leave(force=force)


@pytest.fixture(params=["fast", pytest.param("default", marks=pytest.mark.slow)])
def leaver(request, tmp_path_factory, monkeypatch):
    folder, drive = tmp_path_factory.mktemp("hosts"), tmp_path_factory.mktemp("drive")
    monkeypatch.setattr(PoolTable, "_check_path", lambda *_: None)  # only root could mount a drive
    with closing(SealedVm(Random(1), folder, monkeypatch)) as vm:
        for host in vm.hosts:
            host.mover.pools(PoolChange("add", "fast", str(drive)))
        vm.pool = request.param
        for step in (vm.stop_and_start, vm.write, vm.seal, vm.write, vm.flush):
            step()
        vm.host.tasks.change(ImageTask(Verb.SEAL, seal_image(*vm.seals), ROOT))
        found = Leaver(vm, folder / "etc", monkeypatch)
        assert found.replica.is_relative_to(drive) == (vm.pool == "fast")
        yield found


@pytest.mark.parametrize("how", ["removed", "forced", "forced, then repeated without --force"])
def test_the_only_copy_of_a_disk_and_its_checkpoint_survives(leaver, how, capsys):
    if how == "removed":
        write_ending(leaver.socket, Removed("it was removed"))
    elif how != "forced":
        leaver.leave_halfway(force=True)
    leaver.leave(force=how == "forced")
    vm, host = leaver.vm, leaver.host
    release(vm.blobs, host.name)
    host.start()
    vm.introduce()
    host.sweep()
    vm.host = host
    vm.promote(ROOT)
    vm.check()
    assert all(folder.exists() for folder in leaver.bases)
    assert "may be the only copy" in capsys.readouterr().out


def test_a_confirmed_leave_frees_the_drives(leaver):
    leaver.leave_halfway(force=False)
    leaver.leave()
    assert not leaver.replica.exists()
    assert not [*leaver.host.folder.iterdir()]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a drive")
def test_a_drive_that_is_mounted_in_the_state_folder_is_emptied(tmp_path):
    clear = f"import pathlib, {leave.__name__} as leave; leave._clear(pathlib.Path(), False, ())"
    script = 'mkdir etcd; mount -t tmpfs drive etcd; touch a etcd/db z; "$0" -c "$1"; find . -mindepth 1'
    command = ["unshare", "--mount", "sh", "-ec", script, sys.executable, clear]
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == "./etcd\n"


def test_a_lab_host_does_not_delete_the_registry_of_its_lab(tmp_path, monkeypatch):
    config = AgentConfig(
        Identity("h3", "192.0.2.1", state_dir=str(tmp_path)), registry=RegistryConfig(LAB_REGISTRY)
    )
    monkeypatch.setattr(setup, "member_config", lambda _: config)
    monkeypatch.setattr(host_detection, "check_root", lambda _: None)
    with pytest.raises(Refused, match="h3 is a lab host"):
        leave.leave(tmp_path, print, force=False, images=True)
