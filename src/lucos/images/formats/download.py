"""Resumable downloads.

A partial file is kept in a folder named after the URL and the file's size and validator. So a retry resumes
only the same revision of the file.
"""

from __future__ import annotations

import errno
import os
import posixpath
import shutil
import ssl
import string
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from hashlib import sha256
from http.client import HTTPException, HTTPResponse, InvalidURL
from pathlib import Path
from typing import IO, NamedTuple, cast
from urllib.error import HTTPError, URLError
from urllib.parse import quote, unquote, urljoin, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from lucos import __version__
from lucos.actors.private import private_folder
from lucos.common.errors import InputError, OperationFailed, Refused, Unreachable
from lucos.common.file_locks import try_lock
from lucos.common.texts import decoded, read_text, size_of
from lucos.images.drive import unreserved_bytes
from lucos.images.formats.checksums import compare, find_checksum, typed_checksum
from lucos.images.formats.qemu import Progress
from lucos.images.stores.outages import outage_attempts

STALLED_S = 30.0
"""Idle timeout of a connection."""
TEXT_BYTES_MAX = 16 * 1024 * 1024
_BLOCK_BYTES = 1024 * 1024


def is_address(text: str) -> bool:
    return text.lower().startswith(("http://", "https://"))


def name_in(place: str) -> str:
    """The file name in a path or URL. Raises `InputError` for an unusable URL."""
    if not is_address(place):
        if "://" in place:
            raise InputError("no address that begins with https: or http:", file=place)
        return posixpath.basename(place)
    try:
        parts = urlsplit(place)
    except ValueError as error:
        raise InputError(f"no address: {error}", file=place) from None
    if parts.username is not None:
        raise InputError("addresses with a password are not read", hint="fetch the file first, with curl")
    name = posixpath.basename(unquote(parts.path))
    if not parts.hostname or name in ("", ".", "..") or "\0" in name:
        raise InputError("no address of a file", file=place)
    return name


@contextmanager
def opened(place: str, folder: Path, progress: Progress, checksums: str = "") -> Iterator[Path]:
    """Yield the local path of a file or URL, downloading to `folder` if necessary.

    `checksums` is its checksum, or a checksum list: a URL, a file, or a name relative to the file's URL.
    """
    checksum = checksum_of(place, checksums) if checksums else ""
    with fetched(place, folder, progress) if is_address(place) else nullcontext(Path(place)) as path:
        if checksum:
            compare(path, checksum, progress)
        yield path


def checksum_of(place: str, checksums: str) -> str:
    if typed := typed_checksum(checksums):
        return typed
    if is_address(checksums) or (is_address(place) and not os.path.exists(checksums)):
        checksums = urljoin(place, checksums)
        text = _fetch_text(checksums)
    else:
        text = read_text(Path(checksums))
    try:
        return find_checksum(text, _path_in(place), _path_in(checksums))
    except InputError as error:
        raise InputError(error.message, file=checksums, hint="--checksums also takes the checksum") from None


def _path_in(place: str) -> str:
    return unquote(urlsplit(place).path) if is_address(place) else os.path.abspath(place)


class _Source(NamedTuple):
    """A remote file's size and validator (`mark`: Last-Modified or ETag). Resuming needs the validator."""

    size_bytes: int | None
    mark: str

    @classmethod
    def of(cls, answer: HTTPResponse) -> _Source:
        headers = answer.headers
        size = headers.get("Content-Range", "").rpartition("/")[2] or headers.get("Content-Length", "")
        # Mirrors agree about the time rather than about the tag.
        mark = headers.get("Last-Modified") or headers.get("ETag") or ""
        return cls(int(size) if size.isdecimal() else None, mark)


def _fetch_text(url: str) -> str:
    with closing(_ask(url)) as answer:
        try:
            data = answer.read(TEXT_BYTES_MAX + 1)
        except (OSError, HTTPException) as error:
            raise Unreachable(f"{url}: {error}") from None
    if len(data) > TEXT_BYTES_MAX:
        raise InputError(f"larger than {size_of(TEXT_BYTES_MAX)}", file=url)
    return decoded(data, url)


@contextmanager
def fetched(url: str, folder: Path, progress: Progress) -> Iterator[Path]:
    """Download a URL, and yield the file for the duration of the context.

    After a failure, the data stays in `folder` for a retry, unless the file itself is invalid. See
    `forget_fetched`.
    """
    name = name_in(url)
    answer = _ask_first(url, progress)
    with closing(answer):
        source = _Source.of(answer)
        place = folder / sha256(f"{url} {source}".encode()).hexdigest()[:16]
        private_folder(place)
        with open(place / name, "r+b", buffering=0, opener=_create) as file:
            if not try_lock(file):
                raise Refused(f"another process is fetching {url}")
            if not source.mark:
                file.truncate()
            _check_space(url, place, (source.size_bytes or 0) - os.fstat(file.fileno()).st_size)
            _fetch(url, source, answer, file, progress)
            try:
                yield place / name
            except InputError:
                shutil.rmtree(place)
                raise
            shutil.rmtree(place)


def forget_fetched(folder: Path) -> None:
    """Delete the partial downloads that no process is using."""
    for path in folder.glob("*/*"):
        with suppress(OSError), path.open("rb") as file:
            if try_lock(file):
                shutil.rmtree(path.parent)


def _create(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CREAT, 0o600)


def _check_space(url: str, folder: Path, needed_bytes: int) -> None:
    free_bytes = unreserved_bytes(folder)
    if needed_bytes > free_bytes:
        raise OperationFailed(
            f"not enough space for {url}: {size_of(needed_bytes)} are needed, {folder} has "
            f"{size_of(free_bytes)}"
        )


def _fetch(url: str, source: _Source, answer: HTTPResponse, file: IO[bytes], progress: Progress) -> None:
    """Complete a possibly partial download, retrying after failures."""
    attempts, most = iter(outage_attempts()), file.seek(0, os.SEEK_END)
    while True:
        try:
            had = file.seek(0, os.SEEK_END)
            if had or answer.closed:
                answer.close()
                answer = _ask_again(url, source, had)
            with closing(answer):
                _receive(answer, source, file, progress)
            return
        except (OSError, HTTPException, Unreachable) as error:
            came = file.seek(0, os.SEEK_END)
            if came > most:
                attempts, most = iter(outage_attempts()), came
            progress(f"fetching (retrying: {error})", came, source.size_bytes or came)
            if next(attempts, None) is None:
                raise Unreachable(
                    f"{url}: {error}", hint=f"{size_of(came)} are kept; the same command goes on from there"
                ) from None


def _ask_first(url: str, progress: Progress) -> HTTPResponse:
    """Retry only after silence. Other failures suggest a wrong URL."""
    attempts = iter(outage_attempts())
    while True:
        try:
            return _ask(url)
        except Unreachable as error:
            cause = getattr(error.__context__, "reason", error.__context__)
            if not isinstance(cause, TimeoutError) or next(attempts, None) is None:
                raise
            progress(f"fetching (retrying: {error})", 0, 0)


def _ask_again(url: str, source: _Source, had: int) -> HTTPResponse:
    """Request the rest of a file, plus one earlier byte so that the range is never empty."""
    answer = _ask(url, max(0, had - 1) if source.mark else 0)
    if _Source.of(answer) != source:
        answer.close()
        raise OperationFailed(f"{url} has changed while it was fetched", hint="fetch it again")
    return answer


def _receive(answer: HTTPResponse, source: _Source, file: IO[bytes], progress: Progress) -> None:
    """Write a response's body at its offset. Raises `OSError` or `HTTPException` if the connection fails."""
    begin = answer.headers.get("Content-Range", "").removeprefix("bytes ").partition("-")[0]
    at = int(begin) if answer.status == 206 and begin.isdecimal() else 0
    if at > file.seek(0, os.SEEK_END):
        raise ConnectionError("its server sent another part than it was asked for")
    file.seek(at)
    while data := answer.read(_BLOCK_BYTES):
        left = memoryview(data)
        try:
            if unreserved_bytes(Path(file.name).parent) < len(data):
                raise OSError(errno.ENOSPC, "the rest of its drive is reserved for guests")
            while left:
                left = left[file.write(left) :]
        except OSError as error:
            file.truncate(0)  # free the space
            raise OperationFailed(f"cannot write {file.name}: {error.strerror}") from None
        at += len(data)
        progress("fetching", at, source.size_bytes or at)
    if source.size_bytes not in (None, at):
        raise ConnectionError(f"the connection broke after {at:,} of {source.size_bytes:,} bytes")
    file.truncate(at)


class _Redirects(HTTPRedirectHandler):
    def redirect_request(self, req, fp, code, msg, headers, newurl):  # type: ignore[no-untyped-def]
        if urlsplit(req.full_url).scheme == "https" and urlsplit(newurl).scheme != "https":
            hint = "fetch it first, with wget, and compare its checksum"
            raise InputError(f"leads to {newurl}, which is not encrypted", file=req.full_url, hint=hint)
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def _ask(url: str, begin: int = 0) -> HTTPResponse:
    """Request a URL from byte `begin` on. Raises `LucError`."""
    headers = {"User-Agent": f"luc/{__version__}", "Accept-Encoding": "identity"}
    if begin:
        headers["Range"] = f"bytes={begin}-"
    try:
        request = Request(quote(url, safe=string.punctuation), headers=headers)
        return cast(HTTPResponse, build_opener(_Redirects).open(request, timeout=STALLED_S))
    except HTTPError as error:
        error.close()
        text = f"{url}: its server says {error.code} {error.reason}"
        kind = Unreachable if error.code >= 500 or error.code in (408, 429) else InputError
        raise kind(text) from None
    except URLError as error:
        if isinstance(error.reason, ssl.SSLCertVerificationError):
            raise InputError(
                f"its certificate is not valid: {error.reason.verify_message}", file=url
            ) from None
        raise Unreachable(f"{url}: {getattr(error.reason, 'strerror', None) or error.reason}") from None
    except (ValueError, InvalidURL) as error:
        raise InputError(f"no address: {error}", file=url) from None
    except (OSError, HTTPException) as error:
        raise Unreachable(f"{url}: {error}") from None
