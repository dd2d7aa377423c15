"""Downloads the package from this host's apt sources. apt verifies the signature and the hashes."""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from lucos.cluster.upgrade.package import NAME, Package, last_lines, read_package, run
from lucos.common.child_processes import ProgramResult
from lucos.common.errors import Busy, EnvironmentMissing, InputError, OperationFailed, Refused
from lucos.common.file_locks import try_lock
from lucos.common.plain import amount, listed

CACHE = Path("/var/cache/luc/packages")
# Unlike `apt-get download`, it resumes.
_DOWNLOAD = ("/usr/lib/apt/apt-helper", "download-file")
_UNVERIFIED = re.compile(
    r"^[^#\n]*\b(trusted|allow-insecure|allow-weak|allow-downgrade-to-insecure)\s*[:=](?!\s*(no|false)\b)",
    re.IGNORECASE | re.MULTILINE,
)
_OPTIONS = (
    "-oAcquire::AllowInsecureRepositories=false",
    "-oAcquire::AllowWeakRepositories=false",
    "-oAcquire::AllowDowngradeToInsecureRepositories=false",
    "-oAPT::Get::AllowUnauthenticated=false",
    "-oAcquire::ForceHash=SHA256",
    # Only the chosen sources are read, and apt keeps its lists and caches of the others.
    "-oDir::Etc::SourceList=/dev/null",
    "-oAPT::Get::List-Cleanup=false",
    "-oDir::Cache::pkgcache=",
    "-oDir::Cache::srcpkgcache=",
)


class _Offer(NamedTuple):
    version: str
    uri: str
    size_bytes: int
    sha256: str


@contextmanager
def fetched_package(wanted: str, say: Callable[[str], None]) -> Iterator[Package]:
    """The newest package, or that of a `wanted` release or version. It stays for a repeated command."""
    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        lock = CACHE.with_suffix(".lock").open("w")
    except OSError as error:
        raise Refused(f"cannot write to {CACHE}: {error.strerror}", hint="run the command as root") from None
    with lock:
        if not try_lock(lock):
            raise Busy("luc cluster upgrade already runs on this host", hint="wait for that")
        say("reading apt's sources")
        yield _download(_verified_offer(wanted, say), say)


def _versions(*options: str) -> list[tuple[str, str]]:
    """Each version in apt's lists, newest first, with the description of its index."""
    table = _apt("apt-cache", *options, "madison", NAME).stdout
    return re.findall(rf"^ *{NAME} \| +(\S+) \| (.* Packages)$", table, re.MULTILINE)


def _update(say: Callable[[str], None], *options: str) -> ProgramResult:
    """apt has no option to wait for the lock of its lists, which its daily job takes."""
    for attempt in count():
        done = _apt("apt-get", *options, "update")
        if not (holder := re.search(r"Could not get lock .* held by (process .*)", done.stderr)):
            break
        if not attempt:
            say(f"waiting for {holder[1]}, which has locked apt's lists")
        time.sleep(1.0)
    return done


def _source_files(say: Callable[[str], None]) -> set[Path]:
    """The files that configure a source of the package."""
    # A new source has no lists yet.
    failure = "" if _versions() else _complaints(_update(say))
    indexes = {index for _, index in _versions()}
    table = _apt("apt-get", "indextargets", "--format", "$(DESCRIPTION)|$(SOURCESENTRY)").stdout
    if files := {Path(file) for index, file in re.findall(r"(.*)\|(.*):\d+", table) if index in indexes}:
        return files
    raise EnvironmentMissing(
        ": ".join(filter(None, (f"no apt source of this host offers {NAME}", failure))),
        hint="add a source, and check it with apt update; or name a file: luc cluster upgrade ./luc_*.deb",
    )


def _verified_offer(wanted: str, say: Callable[[str], None]) -> _Offer:
    with TemporaryDirectory() as sources:
        for number, file in enumerate(sorted(_source_files(say))):
            if option := _UNVERIFIED.search(file.read_text(errors="replace")):
                raise Refused(
                    f"{file} has the option {option[1]}, so apt does not authenticate the source",
                    hint=f"give the source of {NAME} its own file, with Signed-By and without that option",
                )
            Path(sources, f"{number}{file.suffix}").symlink_to(file)
        options = (*_OPTIONS, f"-oDir::Etc::SourceParts={sources}")
        _check(_update(say, *options, "--error-on=any"), f"verify the source of {NAME}")
        version = _choose([version for version, _ in _versions(*options)], wanted)
        found = _apt("apt-get", *options, "download", "--print-uris", f"{NAME}={version}", cwd=sources)
    _check(found, f"find {NAME} {version}")
    uri, _, size_bytes, *digest = found.stdout.split()
    if not digest:
        raise Refused(f"the source has no SHA-256 of {NAME} {version}", hint="make repository writes one")
    return _Offer(version, uri.strip("'"), int(size_bytes), digest[0].removeprefix("SHA256:"))


def _choose(versions: list[str], wanted: str) -> str:
    for version in versions:
        if wanted in ("", version, version.partition("+")[0]):
            return version
    raise InputError(
        f"apt's sources do not offer {NAME} {wanted}".strip(),
        hint=f"they offer {listed(versions, 5) or 'no version'}",
    )


def _download(offer: _Offer, say: Callable[[str], None]) -> Package:
    path = CACHE / f"{offer.sha256}.deb"
    for other in {*CACHE.iterdir()} - {path}:
        other.unlink()
    if path.exists() and path.stat().st_size >= offer.size_bytes:
        with suppress(InputError):
            if (package := read_package(path)).sha256 == offer.sha256:
                return package
        path.unlink()
    with suppress(LookupError, PermissionError):  # apt downloads as this user if it can
        shutil.chown(CACHE, "_apt")
    say(f"downloading {NAME} {offer.version} ({amount(offer.size_bytes)})")
    progress = {"stdout": sys.stderr} if sys.stderr.isatty() else {}
    done = _apt(*_DOWNLOAD, offer.uri, str(path), f"SHA256:{offer.sha256}", **progress)
    if "Hash Sum mismatch" not in done.stderr:
        _check(done, f"download {NAME} {offer.version}")
        if (package := read_package(path)).sha256 == offer.sha256:
            return package
    raise Refused(
        f"the downloaded {NAME} {offer.version} is not the package that its publisher signed",
        hint="no host was changed; if the same command fails again, tell the publisher",
    )


def _apt(*command: str, **options: Any) -> ProgramResult:
    return run(*command, env=os.environ | {"LC_ALL": "C"}, **options)


def _complaints(done: ProgramResult) -> str:
    return last_lines("\n".join(re.findall(r"^[EW]: (.*)", done.stderr, re.MULTILINE)))


def _check(done: ProgramResult, action: str) -> None:
    if done.returncode:
        hint = f"fix that and repeat the command, or name a package file; {CACHE} keeps a finished download"
        raise OperationFailed(f"apt cannot {action}: {_complaints(done)}", hint=hint)
