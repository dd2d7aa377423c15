"""What `xl` reads and writes: domain configurations and listings."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from string import ascii_lowercase
from typing import Any, NamedTuple
from uuid import NAMESPACE_URL, uuid5

from lucos.hypervisors.command.plain_qemu import Failure, blockdev

Json = dict[str, Any]

PREFIX = "luc:"
GRUB = "/usr/lib/grub-xen/grub-x86_64-xen.bin"
"""It runs inside the guest, so dom0 never reads a guest's file systems."""

# Xen cannot pause a guest for a failed request, so requests wait for the disk service without a limit.
_RECONNECT_S = 2**31 - 1
_ROW = re.compile(r"(.+?) +(\d+) +(\d+) +\d+ +(\S{6}) +([\d.]+) +([0-9a-f-]{36}) +(\S+).*")
_REASONS = {"-": "", "0": "off", "1": "reset", "2": ""}  # 2: suspended for `xl save`


class Domain(NamedTuple):
    """`halt` is "" while it can run, else off, reset or panic."""

    name: str
    id: str
    memory_mib: int
    cpu_time_s: float
    uuid: str
    paused: bool
    halt: str


def parse_domains(listing: str) -> Iterator[Domain]:
    """The domains in `xl list -v`, without destroyed ones whose memory is still mapped."""
    for line in listing.splitlines()[1:]:
        if not (row := _ROW.fullmatch(line)):
            raise Failure(f"xl list printed a line of an unknown format: {line}")
        name, number, memory_mib, state, cpu_time_s, uuid, reason = row.groups()
        if "d" not in state:
            halt = _REASONS.get(reason, "panic")
            yield Domain(name, number, int(memory_mib), float(cpu_time_s), uuid, "p" in state, halt)


def parse_info(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+) *: (.*)$", text, re.MULTILINE))


def usage_of(info: dict[str, str], domains: list[Domain]) -> Json:
    ours = [each for each in domains if each.name.startswith(PREFIX)]
    guests_mib = sum(each.memory_mib for each in domains if each.id != "0")
    free_mib = int(info["free_memory"])
    return {
        "cpus": int(info["nr_cpus"]),
        "memory_mib": free_mib + guests_mib,
        "free_mib": free_mib,
        "others_mib": guests_mib - sum(each.memory_mib for each in ours),
        "cpu_times_s": {each.name.removeprefix(PREFIX): each.cpu_time_s for each in ours},
    }


def uuid_of(request: Json) -> str:
    """Identifies a VM's domain, which loses its name before it is destroyed.

    It is not the VM's own UUID, because the original of an imported VM may run on this host.
    """
    return str(uuid5(NAMESPACE_URL, request["folder"]))


def configuration(request: Json) -> str:
    """The domain of a `start` request, as xl.cfg(5) describes it."""
    vm = request["vm"]
    settings = {
        "name": PREFIX + request["name"],
        "uuid": uuid_of(request),
        "type": "pv",
        "kernel": GRUB,
        "memory": vm["memory_mib"],
        "vcpus": vm["cpus"],
        "vif": [f"mac={nic['mac']},script=/bin/true" for nic in vm["cards"]],
        # xl's own disks cannot be NBD exports. A channel makes it start a QEMU, which then serves ours.
        "channel": ["name=org.lucos.unused,connection=pty"],
        "device_model_args": [word for option in _qemu_options(request) for word in option],
    }
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())


def _qemu_options(request: Json) -> Iterator[tuple[str, str]]:
    yield "-pidfile", f"{request['folder']}/pid"
    for number in range(len(request["vm"]["disks"])):
        first, last = divmod(number, len(ascii_lowercase))
        letters = ("", *ascii_lowercase)[first] + ascii_lowercase[last]
        yield "-blockdev", blockdev(request, number, _RECONNECT_S)
        yield "-device", f"xen-disk,vdev=xvd{letters},drive=disk{number}"
