"""Builds the mini guest's disk: Debian's cloud kernel and a busybox initramfs on a FAT file system, which
boots on any PC in seconds and keeps the guest's files.
"""

from __future__ import annotations

import lzma
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from blake3 import blake3

from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing, InputError, OperationFailed
from lucos.images.cpio import Cpio
from lucos.images.formats.reader import DiskFile, open_disks

META_PACKAGE = "linux-image-cloud-amd64"
BUSYBOX = Path("/bin/busybox")
TOOLS = {"mformat": "mtools", "mcopy": "mtools", "syslinux": "syslinux", "tcc": "tcc"}
"""What else it takes, and the Debian package that has it."""
_GUEST = Path(__file__).with_name("guest")
GUEST_SCRIPTS = (_GUEST / "init.sh", _GUEST / "peers.sh")
_PROGRAMS = ("agent", "blocks", "echo", "reseed")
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

# Without no_timer_check, Linux panics if a busy host holds it up while it tries its timer.
# The self-tests of ciphers, which this guest never uses, would take a fifth of its boot.
# All its processes are root's, so page table isolation protects nothing. It would stretch a second of `work`.
_SYSLINUX = """\
DEFAULT mini
LABEL mini
KERNEL vmlinuz
INITRD initrd
APPEND console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests pti=off
"""

Progress = Callable[[str], None]


def sources_note() -> str:
    """The note of a version that was made from the sources here."""
    builders = map(Path(__file__).with_name, ("mini.py", "cpio.py"))
    sources = (*builders, *GUEST_SCRIPTS, *(_GUEST / f"{name}.c" for name in _PROGRAMS))
    return f"sources {blake3(b''.join(path.read_bytes() for path in sources)).hexdigest()[:16]}"


@contextmanager
def built_mini(progress: Progress) -> Iterator[tuple[DiskFile, int]]:
    """A new disk, while the block lasts, and the memory in MiB that its guest needs."""
    with tempfile.TemporaryDirectory(prefix="luc-mini-") as folder:
        disk = Path(folder) / "mini.raw"
        release = build_mini(disk, progress=progress)
        yield open_disks(disk)[0], memory_min_mib(release)


def build_mini(disk: Path, *, kernel_package: Path | None = None, progress: Progress) -> str:
    """Write the raw disk to the file `disk`, all or nothing; one already there is replaced.

    Needs no root. `kernel_package` is a Debian kernel package file; without one it is downloaded with
    apt-get. `progress` is told each step in a few words. Returns the release of the kernel.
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
        programs = [build_program(name, work) for name in _PROGRAMS]
        kernels[0].rename(work / "vmlinuz")
        (work / "initrd").write_bytes(_initramfs(programs, tree))
        (work / "syslinux.cfg").write_text(_SYSLINUX)
        _make_disk(work, ("vmlinuz", "initrd", "syslinux.cfg"))
        (work / "disk").rename(disk)
        return kernels[0].name.removeprefix("vmlinuz-")


def memory_min_mib(release: str) -> int:
    """What the guest needs with this release of Linux. Debian 13's runs out of memory in 80 MiB."""
    return 80 if release.startswith("6.1.") else 96


def build_program(name: str, folder: Path) -> Path:
    """Compile one of the guest's programs into `folder`."""
    _run("tcc", "-Wall", "-nostdlib", "-static", "-o", f"luc-{name}", str(_GUEST / f"{name}.c"), cwd=folder)
    return folder / f"luc-{name}"


def _make_disk(work: Path, files: tuple[str, ...]) -> None:
    """A FAT file system with `files` and the boot loader that reads them, in the file `disk`."""
    with (work / "disk").open("wb") as disk:
        disk.truncate(DISK_MIB << 20)
    for file in files:
        os.utime(work / file, (1e9, 1e9))  # so that the same files make the same blocks
    _run("mformat", "-i", "disk", "-v", "LUC", "-N", "4C554300", "-c", "64", "::", cwd=work)
    _run("mcopy", "-m", "-i", "disk", *files, "::", cwd=work)
    _run("syslinux", "--install", "disk", cwd=work)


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
    hint = "run apt-get update, then try again"
    return run_program(*command, cwd=cwd, timeout_s=300, hint=hint, install_hint=absent).stdout


def _initramfs(programs: list[Path], tree: Path) -> bytes:
    archive = Cpio()
    for name in ("bin", "dev", "disk", "etc", "modules", "proc", "root", "run", "run/peers", "sys", "tmp"):
        archive.directory(name)
    archive.character_device("dev/console", 5, 1)
    archive.fifo("never")
    archive.file("bin/busybox", BUSYBOX.read_bytes(), executable=True)
    for applet in _APPLETS_START + _APPLETS_CONSOLE:
        archive.link(f"bin/{applet}", "busybox")
    init, peers = (path.read_bytes() for path in GUEST_SCRIPTS)
    archive.file("init", init, executable=True)
    archive.file("peers.sh", peers)
    for program in programs:
        archive.file(f"bin/{program.name}", program.read_bytes(), executable=True)
    built_in = "".join(path.read_text() for path in tree.glob("**/modules.builtin"))
    packed: list[str] = []
    for group, wanted in (("base", _MODULES_BASE + _MODULES_DISK), ("network", _MODULES_NETWORK)):
        loadable = [module for module in wanted if f"/{module}.ko" not in built_in]
        order = [name for module in loadable for name in _with_dependencies(tree, module)]
        fresh = [name for name in dict.fromkeys(order) if name not in packed]
        for name in fresh:
            archive.file(f"modules/{name}.ko", _module(tree, name))
        archive.file(f"modules/{group}", "".join(f"{name}.ko\n" for name in fresh).encode())
        packed += fresh
    return archive.finish()


def _with_dependencies(tree: Path, module: str) -> Iterator[str]:
    """`module` and what it needs, in the order to load them in."""
    depends = re.search(rb"\0depends=([^\0]*)", _module(tree, module))
    for name in depends[1].decode().split(",") if depends and depends[1] else ():
        yield from _with_dependencies(tree, name)
    yield module


def _module(tree: Path, name: str) -> bytes:
    for path in tree.glob(f"**/{name}.ko*"):
        data = path.read_bytes()
        return lzma.decompress(data) if path.suffix == ".xz" else data
    raise InputError(
        f"the kernel package has no module {name}", hint="use a Debian linux-image-cloud package"
    )
