"""The process that stands for a VM, whose domain is replaced at each reboot.

It loads memory, relays the console, reports events and reboots the guest. The driver ends the VM if it exits.
"""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import tty
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import NoReturn

from lucos.common import syscalls
from lucos.hypervisors.command.plain_qemu import MIB, Failure, run
from lucos.hypervisors.xen import domains
from lucos.hypervisors.xen.formats import Json

EVENTS, RESETS = "events", "resets"
"""Its sockets. A client of the second gets a line when the domain has been replaced."""

_RETRY_S = 2.0
_HALTS = ("setpriv", "--pdeathsig", "KILL", "xenstore-watch", "@releaseDomain")


class Keeper:
    def __init__(self, request: Json) -> None:
        self._request, self._folder = request, Path(request["folder"])
        self._events, self._resets = _listen(self._folder / EVENTS), _listen(self._folder / RESETS)
        self._memory = _listen(Path(request["memory_from"])) if request["memory_from"] else None
        self._watcher: socket.socket | None = None
        self._state = ""
        self._user, terminal = os.openpty()
        tty.setraw(terminal)
        os.set_blocking(self._user, False)
        self.console = os.ttyname(terminal)

    def live(self) -> NoReturn:
        try:
            if self._memory:
                self._load(self._memory)
            halts = subprocess.Popen(_HALTS, stdout=subprocess.PIPE).stdout
            assert halts is not None
            self._serve(halts.fileno())
        except (Failure, OSError) as error:
            self._log(f"\nluc: {error}\n".encode())
        finally:
            os._exit(1)

    def _load(self, door: socket.socket) -> None:
        def feed() -> None:
            with suppress(OSError), line, open(writing, "wb") as pipe:
                while data := line.recv(MIB):
                    pipe.write(data)
                    pipe.flush()

        line, (reading, writing) = door.accept()[0], os.pipe()
        door.close()
        Path(self._request["memory_from"]).unlink(missing_ok=True)
        Thread(target=feed, daemon=True).start()
        domains.build(self._request, reading)
        os.close(reading)

    def _attach(self) -> None:
        """Open the console of a new domain, and watch its QEMU."""
        number = (self._folder / "id").read_text()
        terminal = run("xenstore-read", f"/local/domain/{number}/console/tty").strip()
        self._guest = os.open(terminal, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK)
        self._has_console = True
        tty.setraw(self._guest)
        self._qemu = syscalls.pidfd_open(int((self._folder / "pid").read_text()))
        self._state = "loaded"

    def _serve(self, halts: int) -> None:
        self._attach()
        due = False
        while True:
            doors = self._events.fileno(), self._resets.fileno()
            sources = [self._qemu, self._user, halts, *doors, *([self._guest] if self._has_console else [])]
            ready = select.select(sources, [], [], _RETRY_S if due else None)[0]
            if self._qemu in ready:
                raise Failure("the QEMU that serves its disks has ended")
            if self._guest in ready:
                self._log(output := _read(self._guest))
                self._has_console = bool(output)  # the guest outlives xenconsoled
                _offer(self._user, output)
            if self._user in ready:
                _offer(self._guest, _read(self._user))
            if self._events.fileno() in ready:
                self._watcher = self._events.accept()[0]
                self._tell(self._state)
            if self._resets.fileno() in ready:
                with self._resets.accept()[0] as client:
                    self._reset()
                    _offer(client.fileno(), b"\n")
            if halts in ready and not _read(halts):
                raise Failure("xenstore-watch has ended")
            if due or halts in ready:
                due = not self._follow()

    def _follow(self) -> bool:
        """Act on the domain's state. Returns False if Xen does not tell it now."""
        try:
            domain = domains.find(self._request)
        except (Failure, OSError):
            return False
        if domain is None:
            raise Failure("its domain was destroyed")
        if domain.halt == "reset":
            self._reset()
        elif domain.halt not in ("", self._state):
            self._state = domain.halt
            self._tell(domain.halt)
        return True

    def _reset(self) -> None:
        with domains.locked(self._request, domains.TURN):
            paused = domains.require(self._request).paused
            os.close(self._guest)
            os.close(self._qemu)
            domains.destroy(self._request)
            domain = domains.build(self._request)
            self._attach()
            self._tell("reset")
            if not paused:
                run("xl", "unpause", domain.id)

    def _tell(self, event: str) -> None:
        if self._watcher:
            with suppress(OSError):
                self._watcher.send(json.dumps({"event": event}).encode() + b"\n", socket.MSG_DONTWAIT)

    def _log(self, output: bytes) -> None:
        with suppress(OSError), open(self._request["console_log"], "ab") as log:
            log.write(output)


def _listen(place: Path) -> socket.socket:
    door = socket.socket(socket.AF_UNIX)
    door.bind(str(place))
    door.listen()
    return door


def _read(fd: int) -> bytes:
    with suppress(OSError):
        return os.read(fd, 65536)
    return b""


def _offer(fd: int, data: bytes) -> None:
    """Like a serial line, drop what nobody reads."""
    with suppress(OSError):
        os.write(fd, data)
