#!/usr/bin/python3 -IS
"""A hypervisor for the driver `command` of LUC OS: plain QEMU, without libvirt. Copy it, and change it.

The operation is the argument. The request is JSON on standard input, the answer JSON on standard output.
It needs only Python's own library, and keeps nothing but what QEMU makes in the request's `folder`.
QMP is described at https://www.qemu.org/docs/master/interop/qemu-qmp-ref.html
"""

# The start-up time of `resume` adds to migration downtime, so import only what `resume` needs here.
from __future__ import annotations

import json
import os
import socket
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    Json = dict[str, Any]

QEMU = "qemu-system-x86_64"
USERS = ("luc-qemu", "libvirt-qemu")
"""QEMU opens its devices as root, and then runs as the first of these that exists."""
PORTS = {"agent": "org.qemu.guest_agent.0", "mini": "org.lucos.guest.0"}
MIB = 2**20


class Failure(Exception):
    """A failed operation. The arguments are the error message and an optional hint."""


class Monitor:
    """One of a QEMU's sockets for QMP. Each serves one client at a time, and the others wait."""

    def __init__(self, request: Json, name: str = "control") -> None:
        line = socket.socket(socket.AF_UNIX)
        line.connect(f"{request['folder']}/{name}")
        self._file = line.makefile("rwb")
        self._events: list[Json] = []
        self.ask("qmp_capabilities")

    def ask(self, command: str, arguments: Json | None = None) -> Any:
        # An answer to a client that was killed may still come, so each has an id.
        mine = os.urandom(4).hex()
        self._file.write(json.dumps({"execute": command, "arguments": arguments or {}, "id": mine}).encode())
        self._file.flush()
        while (answer := self._read()).get("id") != mine:
            if "event" in answer:
                self._events.append(answer)
        if "error" in answer:
            raise Failure(f"QEMU refuses {command}: {answer['error']['desc']}")
        return answer["return"]

    def event(self) -> Json:
        return self._events.pop(0) if self._events else self._read()

    def migration(self) -> Json:
        """Wait until no migration is under way, and return how the last one ended."""
        while (found := self.ask("query-migrate")).get("status") not in (
            None,
            "completed",
            "failed",
            "cancelled",
        ):
            self.event()
        return dict(found)

    def _read(self) -> Json:
        if not (line := self._file.readline()):
            raise Failure("QEMU has ended")
        return dict(json.loads(line))


def run(*command: str, given: str = "", fds: tuple[int, ...] = ()) -> str:
    import subprocess

    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False, pass_fds=fds)
    if done.returncode:
        raise Failure(f"{command[0]}: {' '.join(done.stderr.split())[-500:]}")
    return done.stdout


def version() -> tuple[int, ...]:
    return tuple(map(int, run(QEMU, "--version").split()[3].split(".")[:2]))


def user() -> str:
    import pwd

    for name in USERS:
        try:
            return pwd.getpwnam(name).pw_name
        except KeyError:
            continue
    raise Failure("there is no user for guests", f"useradd --system {USERS[0]}")


# --- The host ---------------------------------------------------------------------------------------


def check(_request: Json) -> Json:
    """Check the host's prerequisites.

    `luc cluster create` stops at an error; `luc doctor` shows all findings.
    """
    try:
        user()
        found = version()
        status, text, fix = "ok", f"QEMU {found[0]}.{found[1]}", ""
        if found < (8,):
            raise Failure(f"{text} corrupts guests that write while they migrate", "install QEMU 8 or later")
    except FileNotFoundError:
        status, text, fix = "error", f"{QEMU} is absent", "apt install qemu-system-x86"
    except Failure as failure:
        status, text, fix, *_ = "error", *failure.args, ""
    return {"findings": [{"status": status, "text": text, "fix": fix}]}


def describe(request: Json) -> Json:
    commands = ("qmp_capabilities", "query-cpu-definitions", "query-machines", "quit")
    given = "".join(json.dumps({"execute": command}) for command in commands)
    bare = ("-machine", f"none,accel={request['accel']}", "-nodefaults", "-display", "none", "-qmp", "stdio")
    lines = map(json.loads, run(QEMU, *bare, given=given).splitlines())
    models, boards = [line["return"] for line in lines if "return" in line][1:3]
    return {
        "protocol": 1,
        "name": "plain-qemu",
        "version": ".".join(map(str, version())),
        "user": user(),
        "abilities": ["memory", "reset"],
        "hardware": {"machine": ["q35"], "card_model": ["e1000e"], "clock": ["local"]},
        "cpu_models": sorted(each["name"] for each in models if not each.get("unavailable-features")),
        "machine_type": next(each["name"] for each in boards if each.get("alias") == "pc"),
    }


# --- The life of a VM -------------------------------------------------------------------------------


def start(request: Json) -> Json:
    folder = request["folder"]
    run(QEMU, *(word for option in options(request) for word in option))
    for nic in request["vm"]["cards"]:
        if nic["tap"]:
            plug(nic)
    qemu = Monitor(request)
    wanted = [{"capability": name, "state": True} for name in ("events", "auto-converge")]
    qemu.ask("migrate-set-capabilities", {"capabilities": wanted})
    if request["memory_from"]:
        qemu.ask("migrate-incoming", {"uri": f"unix:{request['memory_from']}"})
    serial = next(each for each in qemu.ask("query-chardev") if each["label"] == "serial")
    with open(f"{folder}/pid") as pid:
        return {
            "pid": int(pid.read()),
            "console": serial["filename"].removeprefix("pty:"),
            "screen": f"{folder}/vnc",
            "ports": {port: f"{folder}/{name}" for name, port in PORTS.items()},
        }


def plug(nic: Json) -> None:
    # A bridge takes the lowest address of its ports, so the tap gets a high one.
    link = ["address", "fe" + nic["mac"][2:], *(["mtu", str(nic["mtu"])] if nic["mtu"] else [])]
    run("ip", "link", "set", nic["tap"], *link, "master", nic["bridge"], "up")


def blockdev(request: Json, number: int, reconnect_s: int) -> str:
    disk, server = request["vm"]["disks"][number], {"type": "unix", "path": request["nbd_socket"]}
    source = {"driver": "nbd", "server": server, "export": disk["export"], "reconnect-delay": reconnect_s}
    node = {"node-name": f"disk{number}", "read-only": disk["read_only"], "discard": "unmap"}
    return json.dumps(source | node)


def options(request: Json) -> Iterator[tuple[str, ...]]:
    def text(value: str) -> str:
        return value.replace(",", ",,")

    vm, folder, kvm = request["vm"], text(request["folder"]), request["accel"] == "kvm"
    hardware, found = vm["hardware"], version()
    board = (
        vm["machine_type"].replace("i440fx", "q35") if hardware["machine"] == "q35" else vm["machine_type"]
    )
    yield "-name", f"guest={text(request['name'])},debug-threads=on"
    yield "-machine", f"{text(board)},hpet=off", "-accel", "kvm" if kvm else "tcg,tb-size=32"
    yield "-cpu", text("max" if vm["cpu_model"] == "host" and not kvm else vm["cpu_model"] or "qemu64")
    yield "-smp", str(vm["cpus"]), "-m", str(vm["memory_mib"])
    yield "-uuid", vm["uuid"], "-smbios", f"type=1,serial={text(vm['serial'])}"
    yield "-rtc", "base=localtime" if hardware["clock"] == "local" else "base=utc"
    # The guest is paused until `resume`. QEMU outlives a power-off or panic, so that `watch` can report it.
    yield "-S", "-action", "shutdown=pause,panic=pause", "-nodefaults", "-no-user-config"
    yield "-daemonize", "-pidfile", f"{request['folder']}/pid", "-sandbox", "on"
    yield ("-run-with", f"user={user()}") if found >= (9, 1) else ("-runas", user())
    yield "-chardev", f"pty,id=serial,logfile={text(request['console_log'])},logappend=on"
    yield "-serial", "chardev:serial", "-vnc", f"unix:{folder}/vnc", "-device", "VGA,vgamem_mb=8"
    yield "-device", "pvpanic", "-device", "virtio-rng-pci", "-device", "virtio-serial-pci,max_ports=4"
    for name in ("control", "events", "sending", *PORTS):
        yield "-chardev", f"socket,id={name},path={folder}/{name},server=on,wait=off"
        if name in PORTS:
            yield "-device", f"virtserialport,id={name},chardev={name},name={PORTS[name]}"
        else:
            yield "-mon", f"chardev={name},mode=control"
    yield "-object", "iothread,id=io"
    for number, disk in enumerate(vm["disks"]):
        # The guest waits for a disk service that restarts. After that an error pauses it, and loses no write.
        yield "-blockdev", blockdev(request, number, reconnect_s=300)
        more = ",bootindex=1" if number == 0 else ""
        if disk["serial"]:
            more += f",serial={text(disk['serial'])}"
        yield "-device", f"virtio-blk-pci,drive=disk{number},iothread=io,werror=stop,rerror=stop{more}"
    for number, nic in enumerate(vm["cards"]):
        virtio = hardware["card_model"] == "virtio"
        device = f"{'virtio-net-pci' if virtio else 'e1000e'},mac={nic['mac']},romfile="
        if nic["tap"]:
            vhost = ",vhost=on" if virtio and kvm and os.path.exists("/dev/vhost-net") else ""
            yield "-netdev", f"tap,id=net{number},ifname={nic['tap']},script=no,downscript=no{vhost}"
            device += f",netdev=net{number}" + (f",host_mtu={nic['mtu']}" if virtio and nic["mtu"] else "")
        yield "-device", device
    if request["memory_from"]:
        yield "-incoming", "defer"


def watch(request: Json) -> None:
    def tell(event: str, **more: object) -> None:
        print(json.dumps({"event": event, **more}), flush=True)

    def report_state() -> None:
        status = qemu.ask("query-status")["status"]
        if status != "inmigrate":
            tell("loaded")
        if event := {"shutdown": "off", "guest-panicked": "panic", "io-error": "disk-failed"}.get(status):
            tell(event)

    def notify_ports() -> None:
        for each in qemu.ask("query-chardev"):
            if each["label"] in PORTS:
                tell("port", port=PORTS[each["label"]], open=each["frontend-open"])

    qemu = Monitor(request, "events")
    notify_ports()
    tell("watching")
    report_state()
    while True:
        answer = qemu.event()
        if answer.get("event") == "RESET":
            tell("reset")
        if answer.get("event") in ("VSERPORT_CHANGE", "MIGRATION", "RESET"):
            notify_ports()
        if answer.get("event") in ("STOP", "MIGRATION"):
            report_state()


def resume(request: Json) -> None:
    Monitor(request).ask("cont")


def pause(request: Json) -> None:
    Monitor(request).ask("stop")


def shutdown(request: Json) -> None:
    Monitor(request).ask("system_powerdown")


def reset(request: Json) -> None:
    qemu = Monitor(request)
    qemu.ask("system_reset")
    while qemu.event().get("event") != "RESET":
        pass


def activity(request: Json) -> Json:
    """Disk requests, and packets that the guest has sent."""
    import glob

    disks = Monitor(request).ask("query-blockstats")
    count = sum(disk["stats"]["rd_operations"] + disk["stats"]["wr_operations"] for disk in disks)
    for path in glob.glob(f"/proc/{request['pid']}/fdinfo/*"):
        with open(path) as info:
            taps = [line.split()[1] for line in info if line.startswith("iff:")]
        for tap in taps:
            with open(f"/sys/class/net/{tap}/statistics/rx_packets") as packets:
                count += int(packets.read())
    return {"io_count": count}


def clean(request: Json) -> None:
    """Kill a QEMU whose PID `start` failed to report. Tap devices disappear with QEMU."""
    kill_holder(f"{request['folder']}/pid")


def kill_holder(pid_file: str) -> None:
    from contextlib import suppress

    try:
        with open(pid_file) as file:
            os.lockf(file.fileno(), os.F_TEST, 0)
    except (BlockingIOError, PermissionError):  # the process holds the lock while it runs
        with open(pid_file) as file, suppress(ProcessLookupError):
            os.kill(int(file.read()), 9)
    except FileNotFoundError:
        pass


# --- Memory: migrations, suspends and checkpoints ---------------------------------------------------


def send(request: Json) -> Json:
    qemu = Monitor(request, "sending")
    if qemu.ask("query-status")["status"] == "postmigrate":  # QEMU cannot migrate again from this state
        qemu.ask("cont")
        qemu.ask("stop")
    qemu.ask("migrate-set-parameters", {"max-bandwidth": int(request["bandwidth_mibps"] * MIB) or 2**40})
    qemu.ask("migrate", {"uri": f"unix:{request['socket']}"})
    ended = qemu.migration()
    if ended["status"] != "completed":
        raise Failure(ended.get("error-desc", f"the migration has {ended['status']}"))
    return {"downtime_ms": ended.get("downtime", 0)}


def progress(request: Json) -> Json:
    if not (ram := Monitor(request).ask("query-migrate").get("ram")):
        return {}
    return {
        "total_mib": ram["total"] / MIB,
        "remaining_mib": ram["remaining"] / MIB,
        "sent_mib": ram["transferred"] / MIB,
        "rate_mibps": ram["mbps"] * 1e6 / 8 / MIB,
        "dirty_mibps": ram["dirty-pages-rate"] * ram["page-size"] / MIB,
        "rounds": ram["dirty-sync-count"],
    }


def abort(request: Json) -> None:
    qemu = Monitor(request)
    qemu.ask("migrate_cancel")
    qemu.migration()


OPERATIONS = (
    check,
    describe,
    start,
    watch,
    resume,
    pause,
    shutdown,
    reset,
    activity,
    clean,
    send,
    progress,
    abort,
)


def main(operations: tuple[Callable[[Json], Json | None], ...] = OPERATIONS) -> int:
    operation = next((each for each in operations if [each.__name__] == sys.argv[1:]), None)
    try:
        if operation is None:
            raise Failure(f"its operations are {', '.join(each.__name__ for each in operations)}")
        print(json.dumps(operation(json.load(sys.stdin)) or {}))
    except (Failure, OSError) as error:
        answer = error.args if isinstance(error, Failure) else (str(error),)
        if sys.argv[1:] != ["watch"]:
            print(json.dumps(dict(zip(("error", "hint"), answer, strict=False))))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
