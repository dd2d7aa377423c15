"""The memory file of a suspended VM in a pool whose drive comes and goes."""

import pytest

from lucos.hypervisors.common.memory_files import SAVED, MemoryFiles, PooledMemory
from lucos.model import VmSpec

MEMORY = PooledMemory("fast.1", "disk", VmSpec("shop.db", "shop", ""))


@pytest.fixture
def home(tmp_path):
    for name in ("saved", "pools", "drive"):
        (tmp_path / name).mkdir()
    for name in ("drive/pool", "pools/fast.1.json"):
        (tmp_path / name).touch()
    (tmp_path / "pools/fast.1").symlink_to(tmp_path / "drive")
    MemoryFiles(tmp_path / "saved").place(MEMORY).write_text("memory")
    return tmp_path / "saved"


def test_the_next_agent_keeps_only_the_files_of_suspended_vms(home):
    folder = home.parent / "drive/saved"
    (folder / "shop.db.partial").touch()
    MemoryFiles(home).sweep()
    assert [it.resolve() for it in MemoryFiles(home).find(SAVED)] == [*folder.iterdir()] != []


def test_a_new_boot_drive_leaves_the_files_in_pools_alone(home):
    for lost in (*home.iterdir(), *home.with_name("pools").iterdir()):
        lost.unlink()
    MemoryFiles(home).sweep()
    assert (home.parent / "drive/saved/shop.db.save").exists()


def test_a_vm_that_is_killed_without_its_pool_never_resumes(home):
    away = home.with_name("drive").rename(home.with_name("away"))
    assert MemoryFiles(home).recorded() == [MEMORY]
    MemoryFiles(home).delete("shop.db")
    drive = away.rename(home.with_name("drive"))
    assert not MemoryFiles(home).find(SAVED)
    MemoryFiles(home).sweep()
    assert not [*drive.glob("saved/*")]
