"""What is closed to other users, and what is not."""

import os
import stat

import pytest

from lucos.actors.private import close_to_others


@pytest.mark.skipif(os.geteuid() != 0, reason="makes a device")
def test_a_device_that_a_setting_names_stays_open_to_all(tmp_path):
    null, file = tmp_path / "null", tmp_path / "file"
    os.mknod(null, stat.S_IFCHR, os.stat(os.devnull).st_rdev)
    file.touch()
    for path in (null, file):
        path.chmod(0o666)
        close_to_others(path)
    assert [stat.S_IMODE(path.stat().st_mode) for path in (null, file)] == [0o666, 0o600]
