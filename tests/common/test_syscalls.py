"""The system calls behave as those of `os`, with the same exceptions."""

import os
import signal
import subprocess

import pytest

from lucos.common import syscalls


def test_a_process_is_killed_through_its_descriptor():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = syscalls.pidfd_open(process.pid)
        syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
    assert not os.get_inheritable(pidfd)
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(process.pid)


def test_a_range_beyond_4_gib_is_copied_to_the_same_offset():
    offset = 5 << 30
    with open(syscalls.memfd_create("a"), "w+b") as a, open(syscalls.memfd_create("b"), "w+b") as b:
        assert not os.get_inheritable(a.fileno())
        os.pwrite(a.fileno(), b"abc", offset)
        assert syscalls.copy_file_range(a.fileno(), b.fileno(), 1 << 32, offset + 1) == 2
        assert os.pread(b.fileno(), 9, offset) == b"\0bc"
