"""Single files of a backup's disk. libguestfs reads them in a VM, so the host's kernel mounts nothing."""

from __future__ import annotations

import errno
import os
import stat
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import lru_cache, partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple, NoReturn

import msgspec

from lucos.common.errors import (
    AlreadyExists,
    EnvironmentMissing,
    InputError,
    LucError,
    OperationFailed,
    UnknownObject,
)
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.disk import Extent
from lucos.images.formats import qemu
from lucos.storage.repository.manifests import Stream
from lucos.storage.repository.pages import Pages, sound

CHUNKS_CACHED = 64
BLOCK_BYTES = 1 << 20
_KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "folder", stat.S_IFLNK: "link"}
_WITHOUT_FILES = ("swap", "unknown", "crypto_LUKS", "BitLocker")
_WHOLE = "luc backup export writes the whole disk to a file"


class FileEntry(msgspec.Struct, frozen=True):
    """`kind` is file, folder, link or other. It is unknown if the name is not UTF-8."""

    name: str
    kind: str
    size_bytes: int = 0
    modified_s: int = 0


class Volume(NamedTuple):
    """A partition (`sda1`), a logical volume (`vg/root`) or the whole disk (`sda`), and its file system."""

    name: str
    kind: str

    def __str__(self) -> str:
        return f"{self.name} ({self.kind})"


class Chunks(NamedTuple):
    """A backup's disk. `fetch` takes the index of a chunk, and may leave out trailing zeros."""

    size_bytes: int
    chunk_bytes: int
    fetch: Callable[[int], bytes]


def chunks_of(pages: Pages, stream: Stream) -> Chunks:
    def fetch(index: int) -> bytes:
        entry = pages.find(stream, index)
        return sound(pages.read_chunks(stream, [(index, entry)])[0]) if entry else b""

    return Chunks(stream.size_bytes, stream.chunk_bytes, fetch)


@contextmanager
def open_files(chunks: Chunks, volume: str = "", *, kvm: bool = False) -> Iterator[DiskFiles]:
    """Open the files of `volume`. The default is the only file system, or the guest OS's own mounts."""
    try:
        import guestfs
    except ImportError:
        hint = "apt-get install --no-install-recommends python3-guestfs libguestfs-xfs"
        raise EnvironmentMissing("single files need libguestfs, which is not installed", hint=hint) from None
    with ExitStack() as stack:
        work, disk = Path(stack.enter_context(tempfile.TemporaryDirectory())), _StreamDisk(chunks)
        address = f"unix:{work}/disk.sock"
        stack.enter_context(closing(NbdServer([Export("", disk, read_only=True)], address)))
        # Writes go there, so journals are replayed as the guest would. libguestfs could make it, but holds
        # Python's lock meanwhile, which the server needs.
        overlay = str(work / "overlay.qcow2")
        qemu.run("create", "-f", "qcow2", "-F", "raw", "-b", f"nbd:{address}", overlay)
        vm = stack.enter_context(closing(guestfs.GuestFS(python_return_dict=True)))
        files = DiskFiles(vm, disk, work)
        with files.failures("libguestfs cannot start its VM", "libguestfs-test-tool says why"):
            vm.set_backend("direct")
            if not kvm:  # libguestfs uses any /dev/kvm that opens, and waits forever if its VM then hangs
                vm.set_backend_setting("force_tcg", "1")
            vm.add_drive_opts(overlay, format="qcow2", cachemode="unsafe")
            vm.launch()
        with files.failures("the disk cannot be read", _WHOLE):
            files.mount(volume)
        disk.check()  # libguestfs passes over what it cannot read
        yield files


class DiskFiles:
    """The files of a disk. `volumes` lists its file systems, and `mounted` maps mount points to them."""

    def __init__(self, vm: Any, disk: _StreamDisk, work: Path) -> None:
        self._vm, self._disk, self._work = vm, disk, work
        self.volumes: list[Volume] = []
        self.mounted: dict[str, str] = {}

    def mount(self, volume: str) -> None:
        self.volumes = [Volume(_name(device), kind) for device, kind in self._vm.list_filesystems().items()]
        self._disk.check()
        usable = [each.name for each in self.volumes if each.kind not in _WITHOUT_FILES]
        there = f"it has {', '.join(map(str, self.volumes)) or 'none'}"
        if not usable:
            raise InputError(f"the disk has no file system that can be read: {there}", hint=_WHOLE)
        if volume and _name(volume) not in usable:
            raise UnknownObject(f"the disk has no file system {volume}", hint=there)
        if volume or len(usable) == 1:
            self.mounted = {"/": _name(volume) or usable[0]}
        elif len(systems := self._vm.inspect_os()) == 1:
            wanted = self._vm.inspect_get_mountpoints(systems[0])
            named = {folder: _name(device) for folder, device in sorted(wanted.items())}
            self.mounted = {folder: name for folder, name in named.items() if name in usable}
        if "/" not in self.mounted:
            raise InputError("the disk has several file systems", hint=f"name one with --volume: {there}")
        for folder, name in self.mounted.items():
            self._vm.mount_ro(name if ":" in name else f"/dev/{name}", folder)

    def entries(self, path: str) -> list[FileEntry]:
        """List a folder, or describe a single file."""
        with self.failures(f"{path} cannot be read"):
            real = self._find(path)
            if not self._vm.is_dir(real):
                return [_entry(PurePosixPath(path).name, self._vm.lstatns(real))]
            self._vm.ls0(real, str(self._work / "names"))
            names = sorted(filter(None, (self._work / "names").read_bytes().split(b"\0")))
            texts = {name: name.decode(errors="backslashreplace") for name in names}
            plain = [text for name, text in texts.items() if text.encode() == name]
            about = dict(zip(plain, self._vm.lstatnslist(real, plain), strict=True))
        if any(each["st_ino"] == -1 for each in about.values()):
            self._disk.check()
        return [_entry(text, about.get(text)) for text in texts.values()]

    def copy(self, path: str, to: Path) -> None:
        """Make `to` a copy of a file or folder, whole or not at all.

        Links inside stay links. Owners, set-id bits, devices and sockets are left out.
        """
        check_new(to)
        with (
            self.failures(f"{path} cannot be copied to {to}"),
            tempfile.TemporaryDirectory(prefix=".luc-", dir=to.absolute().parent) as work,
        ):
            real, made = self._find(path), Path(work) / "copy"
            about = self._vm.lstatns(real)
            if stat.S_ISDIR(about["st_mode"]):
                _piped(partial(self._vm.tar_out, real), partial(unpack, to=made))
            elif stat.S_ISREG(about["st_mode"]):
                _piped(partial(self._vm.download, real), partial(_write, to=made))
                _finish(made, about["st_mode"], about["st_mtime_sec"])
            else:
                raise InputError(f"{path} is neither a file nor a folder")
            check_new(to)
            made.rename(to)

    def read(self, path: str, receive: Callable[[IO[bytes]], None]) -> None:
        """Stream a file, or a folder as a tar archive. The stream is complete only if this returns."""
        with self.failures(f"{path} cannot be read"):
            real = self._find(path)
            mode = self._vm.lstatns(real)["st_mode"]
            if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
                raise InputError(f"{path} is neither a file nor a folder")
            _piped(partial(self._vm.tar_out if stat.S_ISDIR(mode) else self._vm.download, real), receive)

    @contextmanager
    def failures(self, what: str, hint: str = "") -> Iterator[None]:
        """Report the real cause: libguestfs sees damage or an unreachable target only as an I/O error."""
        try:
            yield
        except (RuntimeError, OSError, ValueError, tarfile.TarError) as error:
            self._disk.check()
            why = getattr(error, "strerror", None) or str(error).partition("\n")[0]
            raise OperationFailed(f"{what}: {why}", hint=hint) from None

    def _find(self, path: str) -> str:
        try:
            return str(self._vm.realpath("/" + path.lstrip("/")))
        except RuntimeError as error:  # Python's bindings give no errno
            if not str(error).endswith(("No such file or directory", "Not a directory")):
                raise
        raise UnknownObject(f"the disk has no {path}", hint="list the folder above it")


def check_new(to: Path) -> None:
    if os.path.lexists(to):
        raise AlreadyExists(f"{to} exists", hint="name a new file or folder")
    if not to.absolute().parent.is_dir():
        raise InputError(f"there is no folder {to.parent}", hint="make it first")


def unpack(stream: IO[bytes], to: Path) -> None:
    """Extract a tar stream. Writes only new files into new folders, so nothing can escape from `to`."""
    folders: dict[Path, tarfile.TarInfo] = {}
    with tarfile.open(fileobj=stream, mode="r|") as archive:

        def place(name: str) -> Path:
            path = to / name
            if path != to and (path.name == ".." or path.parent not in folders):
                raise ValueError(f"no file can have the name {name!r}")
            return path

        while member := archive.next():
            archive.members.clear()  # type: ignore[attr-defined]  # else it keeps millions
            path = place(member.name)
            if member.isdir():
                path.mkdir(0o700)
                folders[path] = member
            elif member.issym():
                path.symlink_to(member.linkname)
            elif member.islnk() and os.path.lexists(first := place(member.linkname)):
                os.link(first, path, follow_symlinks=False)
            elif member.isreg() and (source := archive.extractfile(member)):
                _write(source, path)
                _finish(path, member.mode, member.mtime)
    for path, member in folders.items():
        _finish(path, member.mode | 0o700, member.mtime)
    while stream.read(BLOCK_BYTES):  # the padding, or its writer would fail
        pass


def _piped(send: Callable[[str], None], receive: Callable[[IO[bytes]], None]) -> None:
    """`send` writes to the file that it is given, and `receive` reads that meanwhile."""
    out, into = os.pipe()

    def read() -> None:
        with open(out, "rb") as stream:
            receive(stream)

    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(read)
        try:
            try:
                send(f"/dev/fd/{into}")
            finally:
                os.close(into)
        except RuntimeError:
            if isinstance(cause := reading.exception(), OSError):  # such as a full drive
                raise cause from None
            raise
        reading.result()


def _write(source: IO[bytes], to: Path) -> None:
    with to.open("xb") as file:
        while block := source.read(BLOCK_BYTES):
            file.seek(len(block), os.SEEK_CUR) if block == bytes(len(block)) else file.write(block)
        file.truncate()


def _finish(path: Path, mode: int, modified_s: float) -> None:
    path.chmod(mode & 0o755)
    os.utime(path, (modified_s, modified_s))


def _name(device: str) -> str:
    return device.removeprefix("/dev/")


def _entry(name: str, about: dict[str, int] | None) -> FileEntry:
    if about is None or about["st_ino"] == -1:
        return FileEntry(name, "unknown")
    kind = _KINDS.get(stat.S_IFMT(about["st_mode"]), "other")
    return FileEntry(name, kind, about["st_size"], about["st_mtime_sec"])


class _StreamDisk:
    """A read-only `Disk` without a local file."""

    can_punch = False

    def __init__(self, chunks: Chunks) -> None:
        self._source = chunks
        self.size_bytes = chunks.size_bytes
        self._failure: LucError | None = None
        self._chunk = lru_cache(maxsize=CHUNKS_CACHED)(self._fetch)

    def check(self) -> None:
        """Raise why a read has failed, if one has."""
        if self._failure:
            raise self._failure

    def has(self, _offset: int, _size_bytes: int) -> bool:
        return False

    def ready(self, offset: int, size_bytes: int) -> bytes:
        step = self._source.chunk_bytes
        starts = range(offset - offset % step, offset + size_bytes, step)
        return b"".join(
            memoryview(self._chunk(start // step))[max(offset - start, 0) : offset + size_bytes - start]
            for start in starts
        )

    def read_into(self, buffer: memoryview, offset: int) -> int:
        buffer[:] = self.ready(offset, len(buffer))
        return len(buffer)

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise OSError(errno.EROFS, "a backup is read-only")

    write = splice = zero = _refuse

    def flush(self) -> None:
        pass

    def extents(self, _offset: int, size_bytes: int) -> Iterator[Extent]:
        yield Extent(size_bytes, hole=False)

    def _fetch(self, index: int) -> bytes:
        try:
            data = self._source.fetch(index)
        except LucError as error:
            self._failure = error
            raise OSError(errno.EIO, error.message) from None
        return data.ljust(self._source.chunk_bytes, b"\0")
