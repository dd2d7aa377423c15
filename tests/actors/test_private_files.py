"""What is closed to other users, and what is not."""

import os
import stat
from contextlib import closing

import pytest

from lucos.actors.ports import RegistryGet
from lucos.actors.private import close_to_others
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.cluster.disk_service import member_names
from lucos.common.errors import Unreachable
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent


@pytest.mark.skipif(os.geteuid() != 0, reason="makes a device")
def test_a_device_that_a_setting_names_stays_open_to_all(tmp_path):
    null, file = tmp_path / "null", tmp_path / "file"
    os.mknod(null, stat.S_IFCHR, os.stat(os.devnull).st_rdev)
    file.touch()
    for path in (null, file):
        path.chmod(0o666)
        close_to_others(path)
    assert [stat.S_IMODE(path.stat().st_mode) for path in (null, file)] == [0o666, 0o600]


def test_a_folder_that_is_named_as_the_registry_stays_as_it_is(tmp_path):
    tmp_path.chmod(0o755)
    with closing(SqliteRecords(tmp_path)) as registry:
        assert registry.answer(RegistryGet(1, ""), 0.0).error
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o755


def test_a_simulated_agent_opens_no_registry_of_this_machine(monkeypatch):
    monkeypatch.setattr(SqliteRecords, "__init__", lambda *_: pytest.fail("it opens a file"))
    with pytest.raises(Unreachable, match="no registry"):
        member_names(SimulatedAgent(SimulatedCluster.small(1, 1), "h1").config)
