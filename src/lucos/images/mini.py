"""Builds the mini guest's disk: Debian's cloud kernel and a busybox initramfs on a FAT file system, which
boots on any PC in seconds and keeps the guest's files.
"""

from __future__ import annotations

import lzma
import os
import re
import shutil
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

from lucos.errors import EnvironmentMissing, InputError, OperationFailed, UnknownObject
from lucos.images import loader
from lucos.images.blobs import Version
from lucos.images.cpio import Cpio
from lucos.images.formats.importing import open_disks
from lucos.images.library import Library
from lucos.images.programs import run_program

META_PACKAGE = "linux-image-cloud-amd64"
BUSYBOX = Path("/bin/busybox")
TOOLS = {"mformat": "mtools", "mcopy": "mtools", "tcc": "tcc"}
"""What else it takes, and the Debian package that has it."""
_GUEST = Path(__file__).with_name("guest")
GUEST_SCRIPTS, AGENT_SOURCE = (_GUEST / "init.sh", _GUEST / "peers.sh"), _GUEST / "agent.c"
MEMORY_MIN_MIB = 80
READY = "lucos-guest up"
"""What its serial console says once it is up."""

DISK_MIB = 64

_MODULES_BASE = ("virtio_pci", "virtio_console", "virtio_balloon", "virtio-rng", "button", "evdev")
_MODULES_DISK = ("virtio_blk", "vfat", "nls_cp437", "nls_ascii")
_MODULES_NETWORK = ("virtio_net",)
_APPLETS_START = (
    "cat", "chmod", "dd", "hostname", "insmod", "ip", "mkfifo", "mount", "nc", "ping", "poweroff", "rm",
    "awk", "reboot", "setsid", "sh", "sleep", "sync", "udhcpc"
)  # fmt: skip
_APPLETS_CONSOLE = ("cttyhack", "dmesg", "free", "kill", "ls", "mkdir", "ps", "top")

# What the kernel prepares and this guest never uses: an emulated one boots a fifth faster without.
_LEFT_OUT = (
    "ftrace_check_for_weak_functions,trace_eval_init,tracer_init_tracefs,slab_sysfs_init,crypto_kdf108_init,"
    "load_system_certificate_list,blake2s_mod_init,nvme_core_init,nvme_init,init_ima,init_evm,"
    "vga_arb_device_init,hugetlb_init,init_kprobes,dmi_sysfs_init,ksm_init,"
    # The first of these would parse the kernel's BTF. TCP uses Reno without Cubic.
    "cubictcp_register,btf_module_init,bpf_rstat_kfunc_init,bpf_key_sig_kfuncs_init,kfunc_init,"
    "bpf_prog_test_run_init,bpf_tcp_ca_kfunc_init"
)
_OPTIONS = (
    "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable no_timer_check cryptomgr.notests edd=off "
    "noreplace-smp nokaslr lsm=none rodata=off init_on_alloc=0 audit=0 8250.nr_uarts=1 "
    # Each fork and page fault would run this code, and each clone would translate it again.
    "cgroup_disable=memory,cpu,cpuacct,io,pids,hugetlb norandmaps hardened_usercopy=off "
    "randomize_kstack_offset=off noautogroup "
    # These timers would wake an idle guest.
    "psi=0 nowatchdog sysctl.vm.compaction_proactiveness=0 sysctl.vm.stat_interval=30 "
    f"initcall_blacklist={_LEFT_OUT}"
)

_SIGNED = b"~Module signature appended~\n"
_SIGNATURE_ABOUT_BYTES = 12
"""What Linux's `struct module_signature` says of the signature before it; its size comes last."""

Progress = Callable[[str], None]


def install_mini(images: Library, *, progress: Progress) -> Version:
    """Have the latest version of the image `mini` be what the sources here make; quick when it is."""
    builders = map(Path(__file__).with_name, ("mini.py", "cpio.py", "loader.py"))
    sources = (*builders, *GUEST_SCRIPTS, AGENT_SOURCE)
    note = f"sources {blake3(b''.join(path.read_bytes() for path in sources)).hexdigest()[:16]}"
    with suppress(UnknownObject):
        latest = images.catalogue.resolve("mini").version
        if latest.note == note:
            return latest
    with tempfile.TemporaryDirectory(prefix="luc-mini-") as folder:
        disk = Path(folder) / "mini.raw"
        build_mini(disk, progress=progress)
        about = {"ready": READY, "memory_min_mib": str(MEMORY_MIN_MIB)}
        return images.put("mini", open_disks(disk)[0], note=note, about=about)


def build_mini(disk: Path, *, kernel_package: Path | None = None, progress: Progress) -> None:
    """Write the raw disk to the file `disk`, all or nothing; one already there is replaced.

    Needs no root. `kernel_package` is a Debian kernel package file; without one it is downloaded with
    apt-get. `progress` is told each step in a few words.
    Raises `EnvironmentMissing`, `InputError` (not a kernel package) or `OperationFailed`.
    """
    _check_tools()
    disk.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".mini-", dir=disk.parent) as name:
        work = Path(name)
        if kernel_package is None:
            kernel_package = _download(work, progress)
        progress(f"unpacking {kernel_package.name}")
        tree = work / "tree"
        _run("dpkg", "-x", str(kernel_package.absolute()), str(tree), cwd=work)
        kernels = list(tree.glob("boot/vmlinuz-*"))
        if len(kernels) != 1:
            raise InputError(f"{kernel_package} is not a Debian kernel package: no boot/vmlinuz-* in it")
        progress("packing the guest's disk")
        initrd = _initramfs(BUSYBOX.read_bytes(), build_agent(work).read_bytes(), tree)
        _make_disk(work, kernels[0].read_bytes(), initrd)
        (work / "disk").rename(disk)


def build_agent(folder: Path) -> Path:
    """Compile the guest's agent into `folder`."""
    _run("tcc", "-Wall", "-nostdlib", "-static", "-o", "luc-agent", str(AGENT_SOURCE), cwd=folder)
    return folder / "luc-agent"


def _make_disk(work: Path, kernel: bytes, initrd: bytes) -> None:
    """A FAT file system with both and their boot loader, in the file `disk`."""
    files = {"loader": bytes(loader.HEAD_BYTES), "vmlinuz": kernel, "initrd": initrd}
    with (work / "disk").open("wb") as disk:
        disk.truncate(DISK_MIB << 20)
    for file, content in files.items():
        (work / file).write_bytes(content)
        os.utime(work / file, (1e9, 1e9))  # so that the same files make the same disk
    cluster = str(loader.CLUSTER_BYTES // loader.SECTOR_BYTES)
    _run("mformat", "-i", "disk", "-v", "LUC", "-N", "4C554300", "-c", cluster, "::", cwd=work)
    _run("mcopy", "-m", "-i", "disk", *files, "::", cwd=work)
    made = bytearray((work / "disk").read_bytes())
    loader.install(made, kernel, initrd, _OPTIONS)
    (work / "disk").write_bytes(made)


def _check_tools() -> None:
    """Raise `EnvironmentMissing` with all that has to be installed."""
    missing = {program: package for program, package in TOOLS.items() if shutil.which(program) is None}
    try:
        busybox = BUSYBOX.read_bytes()[:4096]
    except FileNotFoundError:
        busybox = b""
    # A dynamic executable names its loader near its beginning.
    if not busybox or b"/ld-linux" in busybox:
        missing["a static busybox"] = "busybox-static"
    if missing:
        raise EnvironmentMissing(
            f"the mini image is built with programs that are absent: {', '.join(missing)}",
            hint=f"apt-get install {' '.join(sorted({*missing.values()}))}",
        )


def _download(work: Path, progress: Progress) -> Path:
    record = _run("apt-cache", "show", "--no-all-versions", META_PACKAGE, cwd=work)
    depends = re.search(r"^Depends:.*?(linux-image-[^\s,]+)", record, re.MULTILINE)
    if depends is None:
        raise OperationFailed(f"the package {META_PACKAGE} is not known to apt", hint="run apt-get update")
    progress(f"downloading {depends[1]}")
    _run("apt-get", "download", "-q", depends[1], cwd=work)
    return next(work.glob("linux-image-*.deb"))


def _run(*command: str, cwd: Path) -> str:
    absent = "the mini image is built from Debian packages, on Debian"
    return run_program(*command, cwd=cwd, absent=absent, failed="run apt-get update, then try again")


def _initramfs(busybox: bytes, agent: bytes, tree: Path) -> bytes:
    archive = Cpio()
    for name in ("bin", "dev", "disk", "etc", "modules", "proc", "root", "run", "run/peers", "sys", "tmp"):
        archive.directory(name)
    archive.character_device("dev/console", 5, 1)
    archive.fifo("never")
    archive.file("bin/busybox", busybox, executable=True)
    for applet in _APPLETS_START + _APPLETS_CONSOLE:
        archive.link(f"bin/{applet}", "busybox")
    init, peers = (path.read_bytes() for path in GUEST_SCRIPTS)
    archive.file("init", init, executable=True)
    archive.file("peers.sh", peers)
    archive.file("bin/luc-agent", agent, executable=True)
    archive.file("bin/luc-reseed", _reseed(), executable=True)
    packed: list[str] = []
    for group, wanted in (("base", _MODULES_BASE + _MODULES_DISK), ("network", _MODULES_NETWORK)):
        order = [name for module in wanted for name in _with_dependencies(tree, module)]
        fresh = [name for name in dict.fromkeys(order) if name not in packed]
        for name in fresh:
            archive.file(f"modules/{name}.ko", _module(tree, name))
        archive.file(f"modules/{group}", "".join(f"{name}.ko\n" for name in fresh).encode())
        packed += fresh
    return archive.finish()


def _reseed() -> bytes:
    """A program for what busybox cannot do and a clone needs: exit(ioctl(0, RNDRESEEDCRNG))."""
    # mov eax, 16; xor edi, edi; mov esi, 0x5207; syscall; mov edi, eax; mov eax, 60; syscall
    code = bytes.fromhex("b810000000 31ff be07520000 0f05 89c7 b83c000000 0f05")
    base, start = 0x400000, 120  # after the headers of the file and of its one segment, see elf(5)
    header = struct.pack("<16s2HI3QI3H6x", b"\x7fELF\2\1\1", 2, 62, 1, base + start, 64, 0, 0, 64, 56, 1)
    return header + struct.pack("<2I6Q", 1, 5, 0, base, base, *[start + len(code)] * 2, 4096) + code


def _with_dependencies(tree: Path, module: str) -> Iterator[str]:
    """`module` and what it needs, in the order to load them in."""
    depends = re.search(rb"\0depends=([^\0]*)", _module(tree, module))
    for name in depends[1].decode().split(",") if depends and depends[1] else ():
        yield from _with_dependencies(tree, name)
    yield module


def _module(tree: Path, name: str) -> bytes:
    for path in tree.glob(f"**/{name}.ko*"):
        data = path.read_bytes()
        return _unsigned(lzma.decompress(data) if path.suffix == ".xz" else data)
    raise InputError(
        f"the kernel package has no module {name}", hint="use a Debian linux-image-cloud package"
    )


def _unsigned(module: bytes) -> bytes:
    """A module without its signature, which takes an emulated guest longer to check than the rest to load."""
    if not module.endswith(_SIGNED):
        return module
    (size,) = struct.unpack_from(">I", module, len(module) - len(_SIGNED) - 4)
    return module[: -len(_SIGNED) - _SIGNATURE_ABOUT_BYTES - size]
