"""Common setup of our processes: umask, limit of open files, signals, and their users."""

from __future__ import annotations

import faulthandler
import os
import pwd
import resource
import signal
from threading import Event, Thread

_STDERR_FD = 2
_NO_LOGIN = 2**32 - 1


def set_up_process() -> None:
    """Make new files private, and raise the limit of open files to the hard limit.

    The default limit is 1024, which the disks of some 100 VMs use up.
    """
    faulthandler.enable(_STDERR_FD)  # a crash in native code would leave no trace in the journal
    os.umask(0o077)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def user_name(uid: int) -> str:
    """The name of a user, or the numeric UID if it has no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def login_name(pid: int, uid: int) -> str:
    """The login user of process `pid`, even through `sudo`. Without a login session, the user `uid`."""
    try:
        with open(f"/proc/{pid}/loginuid", "rb") as file:
            login = int(file.read())
    except (OSError, ValueError):  # it has ended, is in another namespace, or the kernel keeps no logins
        login = _NO_LOGIN
    return user_name(uid if login == _NO_LOGIN else login)


def termination_event() -> Event:
    """An event that is set on SIGINT or SIGTERM. Call this from the main thread only.

    A pipe is needed: handlers run in the main thread, which does not wake if another thread got the signal.
    """
    ended = Event()
    read, write = os.pipe()
    os.set_blocking(write, False)
    signal.set_wakeup_fd(write)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)

    def listen() -> None:
        os.read(read, 1)
        ended.set()

    Thread(target=listen, name="signals", daemon=True).start()
    return ended
