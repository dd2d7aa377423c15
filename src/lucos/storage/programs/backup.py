"""One job of `lucos.storage.backup_jobs`. Its one argument is `ServiceSettings` as JSON."""

from __future__ import annotations

import functools
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from threading import Thread
from typing import Any, NoReturn

import msgspec

from lucos.common.errors import LucError, OperationFailed
from lucos.common.jsonlines import Failure, defect, print_line
from lucos.disks.service.control import Request
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.scrub import local_stores, scrub
from lucos.images.formats.qemu import Progress
from lucos.images.stores.outages import patient_progress, patiently
from lucos.model.vm.volume import seal_of
from lucos.storage.backup_jobs import Follow, Report
from lucos.storage.backups.follower import Follower
from lucos.storage.backups.images import is_readable, is_same, restore_disk, sealed_source, sources
from lucos.storage.backups.recovery import Recovery
from lucos.storage.backups.restores import restores_in
from lucos.storage.backups.sealed_disks import SealedContent
from lucos.storage.daemon import ServiceSettings, begin_background
from lucos.storage.protocol import (
    BackUp,
    CompareDisk,
    PruneBackups,
    RestoreDisk,
    ScrubStore,
    ScrubTarget,
    VerifyBackups,
)
from lucos.storage.repository import Backup, Repository
from lucos.storage.repository.target import Target, site_in
from lucos.storage.repository.verify import Scrub

NICE = 5
"""Users wait for these jobs. At nice 19, a backup on a busy host made no progress in nine minutes."""
REPORT_S = 0.2
_KINDS = {
    kind.op: kind
    for kind in (
        BackUp,
        CompareDisk,
        RestoreDisk,
        Follow,
        VerifyBackups,
        PruneBackups,
        ScrubStore,
        ScrubTarget,
    )
}

log = logging.getLogger("lucos.images")


def perform(settings: ServiceSettings, asked: Request[Any], progress: Progress) -> object:
    cache = settings.targets.indexes
    match asked:
        case BackUp():
            return _back_up(settings, asked, progress)
        case RestoreDisk():
            with closing(settings.open_blobs()) as blobs:
                restore_disk(
                    blobs, asked.target, asked.backup, asked.disk, asked.image, asked.of, asked.ve, asked.into
                )
            return 1
        case CompareDisk():
            with Repository.open(asked.target) as repository, closing(settings.open_blobs()) as blobs:
                disk = repository.disk(repository.backup(asked.backup), asked.disk)
                with blobs.records.surely():
                    snapshot = blobs.snapshot(Catalogue(blobs).resolve(asked.image).version)
                return is_same(snapshot, repository.pages, disk) and is_readable(blobs, snapshot)
        case Follow():
            with closing(settings.open_blobs()) as blobs:
                for restore in restores_in(blobs):
                    if restore.blob == asked.blob:
                        Follower(blobs, restore, settings.targets, progress).run()
        case VerifyBackups():
            with (
                Repository.open(asked.target, cache) as repository,
                _good_copies(settings, asked.target) as fetch,
            ):
                return repository.verify(asked.backups, progress, fetch=fetch)
        case ScrubTarget():
            with (
                Repository.open(asked.target, cache) as repository,
                _good_copies(settings, asked.target) as fetch,
            ):
                return repository.verify((), progress, fetch=fetch, scrub=Scrub(asked.parts, asked.cursor))
        case ScrubStore():
            with (
                patiently(None),  # the next source may have a good copy
                closing(settings.open_blobs()) as blobs,
                closing(Recovery(blobs, settings.targets)) as recovery,
            ):
                for store in local_stores(blobs):
                    scrub(store, recovery.packed, whole=asked.whole)
        case PruneBackups():
            with Repository.open(asked.target, cache) as repository:
                repository.remove(asked.remove)
                return repository.prune(asked.abandon, progress, asked.spare)
        case _:
            raise AssertionError(asked.op)
    return None


def _back_up(settings: ServiceSettings, asked: BackUp, progress: Progress) -> Backup:
    with ExitStack() as stack:
        repository = stack.enter_context(Repository.open(asked.target, settings.targets.indexes))
        blobs, sealed, disks = stack.enter_context(closing(settings.open_blobs())), [], {}
        for name, reference in asked.disks.items():
            if peer := asked.hosts.get(name):
                remote = peer.name != settings.node
                content = SealedContent(name, seal_of(reference), peer, settings.certificates, remote=remote)
                sealed.append(stack.enter_context(closing(content)))
                disks[name] = sealed_source(blobs, reference, content)
            else:
                disks |= sources(blobs, {name: reference})
        backup = repository.write(
            asked.name,
            disks,
            asked.documents,
            asked.labels,
            time_s=asked.time_s,
            backup_id=asked.id,
            progress=progress,
            piece_bytes=asked.piece_bytes,
            parent=asked.parent,
        )
        for content in sealed:
            content.bookmark(repository.id)
        return backup


@contextmanager
def _good_copies(settings: ServiceSettings, target: Target) -> Iterator[Callable[[bytes], bytes | None]]:
    """Opens the image store at the first use: backups must be verifiable while it is unreachable."""
    if site_in(target.address):  # that site could get any chunk of this one by naming its hash
        yield lambda _: None
        return
    with ExitStack() as stack:

        @functools.cache
        def recovery() -> Recovery:
            blobs = stack.enter_context(closing(settings.open_blobs()))
            return stack.enter_context(closing(Recovery(blobs, settings.targets)))

        yield patiently(None)(lambda hashed: recovery().plain(hashed))


def main(text: str) -> None:
    settings = begin_background(text, NICE)
    op, fields = msgspec.json.decode(sys.stdin.buffer.readline(), type=tuple[str, msgspec.Raw])
    Thread(target=_end_with_service, daemon=True).start()
    signal.signal(signal.SIGTERM, _cancel)
    due_s = 0.0

    def progress(step: str, done_bytes: int, total_bytes: int) -> None:
        nonlocal due_s
        if signal.getsignal(signal.SIGTERM) is signal.SIG_IGN:  # `_cancel` reaches only the main thread
            raise OperationFailed("it was cancelled")
        if time.monotonic() > due_s:
            due_s = time.monotonic() + REPORT_S
            print_line(Report(progress=(step, done_bytes, total_bytes)))

    try:
        with patient_progress(progress, "starting") as report:
            result = perform(settings, msgspec.json.decode(fields, type=_KINDS[op]), report)
        print_line(Report(result=msgspec.Raw(msgspec.json.encode(result))))
    except LucError as error:
        log.warning("%s failed: %s", op, error.in_full)
        print_line(Report(failure=Failure.of(error)))
    except Exception as error:
        log.exception("%s failed", op)
        print_line(Report(failure=Failure.of(defect(error, "the disk service's log"))))


def _cancel(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise OperationFailed("it was cancelled")


def _end_with_service() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


if __name__ == "__main__":
    main(sys.argv[1])
