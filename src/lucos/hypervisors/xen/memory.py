"""The operations that save a guest's memory. Live migration would need shadow paging, which Debian omits."""

from __future__ import annotations

import socket
import subprocess
from pathlib import Path

from lucos.hypervisors.command.plain_qemu import MIB, Failure
from lucos.hypervisors.xen import domains
from lucos.hypervisors.xen.formats import Json

_SENDING, _PROGRESS = "sending", "progress"


def send(request: Json) -> None:
    folder, domain, sent_mib = Path(request["folder"]), domains.require(request), 0
    with (
        domains.locked(request, _SENDING) as lock,
        socket.socket(socket.AF_UNIX) as line,
        (folder / "send.log").open("w+") as log,
        (folder / _PROGRESS).open("wb", buffering=0) as report,
    ):
        line.connect(request["socket"])
        domains.set_paused(request, paused=False)  # a paravirtual guest suspends itself
        # If this process is killed, xl must survive that and the broken pipe, to wake the guest.
        with subprocess.Popen(
            ("xl", "save", "-p", domain.id, "/dev/stdout"),
            stdout=subprocess.PIPE,
            stderr=log,
            pass_fds=(lock,),
            start_new_session=True,
            restore_signals=False,
        ) as xl:
            assert xl.stdout is not None
            while data := xl.stdout.read(MIB):
                line.sendall(data)
                sent_mib += 1
                report.seek(0)
                report.write(f"{domain.memory_mib} {sent_mib}".encode())
        if xl.returncode:
            log.seek(0)
            raise Failure(f"xl: {' '.join(log.read().split())[-500:]}")


def progress(request: Json) -> Json:
    try:
        total_mib, sent_mib = map(int, Path(request["folder"], _PROGRESS).read_text().split())
    except (FileNotFoundError, ValueError):
        return {}
    return {"total_mib": total_mib, "remaining_mib": max(total_mib - sent_mib, 0), "sent_mib": sent_mib}


def abort(request: Json) -> None:
    """The driver has killed `send`, so xl fails. Wait for that."""
    with domains.locked(request, _SENDING):
        Path(request["folder"], _PROGRESS).unlink(missing_ok=True)
