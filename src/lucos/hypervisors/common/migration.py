"""Outgoing live migrations. Afterwards the VM runs only on the host that owns its disks, if at all."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from lucos.actors.ports import DomainChanged, Perform
from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.thread_pool import ThreadPool
from lucos.disks.migration.tunnel import OUTAGE_S, Way
from lucos.hypervisors.common.machines import Call
from lucos.hypervisors.disk_client import Disks, names_of
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import STANDSTILL_S, Downtime, MigrationProgress, Pace, Step
from lucos.model import VmSpec

_MOVES_MAX = 64
_POLL_S, _SYNC_POLL_S = 1.0, 5.0
_ABORT_TRIES = 30  # a second apart
_STATISTICS_S = 2.0  # wait for the driver to report the downtime after the end
_ABORTED_SILENCE_S = 5.0  # libvirt waits for the destination to confirm an abort
_CLEANUP_S = 2.0  # wait for the disk service after an abort, as it may be waiting for a dead host
_NOT_BEGUN = "aborted before its memory was sent; it is still here"

T = TypeVar("T")


class _Attempt:
    def __init__(self) -> None:
        self.aborted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.on_request = self.in_post_copy = False


class Migrations:
    """Runs migrations; `quick` is the pool for calls that must not wait behind other actions."""

    def __init__(
        self,
        config: HypervisorSettings,
        call: Call,
        publish: Callable[[DomainChanged], None],
        quick: ThreadPool,
        disks: Disks,
    ) -> None:
        self._config = config
        self._disks = disks
        self._call = call
        self._publish = publish
        self._quick = quick
        # Each migration blocks up to three threads, one for hours, so not those of other actions.
        self._movers = ThreadPool(3 * _MOVES_MAX, "migration")
        self._downtimes: dict[str, asyncio.Future[float]] = {}
        self._attempts: dict[str, _Attempt] = {}
        self._cleanups: dict[str, asyncio.Task[None]] = {}
        self._totals: dict[tuple[str, str, str], int] = {}  # of unfinished copies, by VM, address and step
        self.inherited: set[str] = set()
        """The VMs whose migrations a previous agent started."""
        self.dispossessed: set[str] = set()
        """The boot disks of VMs that are being killed here, because their destination has taken over a disk.
        """
        self.waiting: dict[str, Step] = {}
        """The progress of each VM's migration."""

    def begin(self, vm: str) -> None:
        """Accept aborts from now until `end`, also before `run`."""
        self._attempts.setdefault(vm, _Attempt())

    def end(self, vm: str) -> None:
        self._attempts.pop(vm, None)
        self.waiting.pop(vm, None)

    async def run(self, vm: str, request: Perform) -> float:
        """Migrate `vm` and return its downtime in ms. An error says where the VM is now."""
        self.begin(vm)
        try:
            disk, spec = await self._call(vm, lambda d: (d.uuid(vm), d.spec_of(vm)))
            with self._disks.leaving(disk, spec):
                downtime_ms = await self._move(vm, disk, spec, request)
                await self._ask(partial(self._disks.gone, disk, spec))
            return downtime_ms
        finally:
            self.end(vm)

    async def _prepare(self, vm: str, disk: str, spec: VmSpec, address: str, cap_mibps: float) -> Way:
        """Copy the disks and open the tunnel. An abort does not wait for calls to the destination."""
        aborted, earlier = self._attempts[vm].aborted, self._cleanups.get(vm)

        async def prepare() -> Way:
            if earlier:
                await asyncio.wait({earlier})
            until_s = 0.0
            while True:
                await self._copy_disks(vm, disk, spec, address, cap_mibps, aborted)
                try:
                    way = await self._ask(partial(self._disks.leave, disk, address, spec))
                    if way.framed:
                        await self._ask(partial(self._disks.limit_tunnel, disk, cap_mibps * 2**20))
                    await self._permit(vm, disk, Downtime(spec))
                    return way
                except Unreachable as error:
                    until_s = until_s or _now_s() + STANDSTILL_S
                    if vm not in self.waiting or _now_s() > until_s:
                        raise
                    self.waiting[vm] = Step("preparing its destination", obstacle=error.message)
                await asyncio.wait({aborted}, timeout=_SYNC_POLL_S)

        async def clean_up() -> None:
            await asyncio.gather(preparing, return_exceptions=True)
            await self._ask(partial(self._disks.keep, disk, address, spec))
            if self._cleanups[vm] is asyncio.current_task():
                del self._cleanups[vm]

        preparing = asyncio.create_task(prepare())
        try:
            await asyncio.wait((preparing, aborted), return_when=asyncio.FIRST_COMPLETED)
            if aborted.done():
                raise OperationFailed(_NOT_BEGUN)
            return preparing.result()
        except asyncio.CancelledError:
            preparing.cancel()
            raise
        except LucError as error:
            self._cleanups[vm] = asyncio.create_task(clean_up())
            await asyncio.wait({self._cleanups[vm]}, timeout=_CLEANUP_S)
            raise type(error)(f"migration of {vm} to {address}: {error.message}", hint=error.hint) from None

    async def _move(self, vm: str, disk: str, spec: VmSpec, request: Perform) -> float:
        address = request.destination_address
        cap_mibps = request.bandwidth_mibps or self._config.bandwidth_mibps
        way = await self._prepare(vm, disk, spec, address, cap_mibps)
        self.waiting.pop(vm, None)
        # Start the timeout only now: copying large disks may have taken hours.
        limits_s = filter(None, (request.timeout_s, self._config.migration_timeout_s))
        pace = Pace(_now_s(), min(limits_s, default=0.0))
        downtime = self._downtimes[vm] = asyncio.get_running_loop().create_future()
        copying = asyncio.ensure_future(
            self._call(vm, lambda d: d.migrate(vm, way, cap_mibps, request), self._movers)
        )
        try:
            with self._keeping_in_sync([*names_of(disk, spec)], address, cap_mibps):
                await self._attend(vm, disk, copying, pace, Downtime(spec), post_copy=request.post_copy)
            await copying
            done, _ = await asyncio.wait({downtime}, timeout=_STATISTICS_S)
            return downtime.result() if done else 0.0
        except LucError as error:
            if not await self._has_lost_disk(disk, spec):
                await self._ask(partial(self._disks.keep, disk, address, spec, way))
            if not self._attempts[vm].in_post_copy and await self._has_lost_disk(disk, spec):
                await self._dispossess(vm, disk, address)
            raise await self._failed(vm, address, error) from None
        finally:
            del self._downtimes[vm]

    @contextmanager
    def _keeping_in_sync(self, names: list[str], address: str, cap_mibps: float) -> Iterator[None]:
        """Keep polling the copies of the disks, so that they catch up after an outage and never expire."""

        async def poll() -> None:
            while True:
                await asyncio.sleep(_SYNC_POLL_S)
                for name in names:
                    with suppress(LucError):  # the destination fetches what it lacks after the switchover
                        await self._ask(partial(self._disks.precopy, name, address, cap_mibps * 2**20))

        polling = asyncio.create_task(poll())
        try:
            yield
        finally:
            polling.cancel()

    async def _has_lost_disk(self, disk: str, spec: VmSpec) -> bool:
        with suppress(LucError):  # the disk service restarts
            return await self._ask(lambda: any(map(self._disks.has_left, names_of(disk, spec))))
        return False

    async def _dispossess(self, vm: str, disk: str, address: str) -> None:
        """Kill the local guest, which has lost its disks, and raise. Returns if it has already stopped.

        libvirt resumes a guest at its source when the destination's last answer is lost.
        """
        self.dispossessed.add(disk)
        try:
            await self._call(vm, lambda d: d.kill(vm), self._quick)
        except LucError:
            self.dispossessed.discard(disk)
            return
        raise OperationFailed(
            (
                f"migration of {vm} to {address}: that host took its disks over, and did not confirm the "
                "migration"
            ),
            hint=f"luc ps shows whether it runs there; if not, luc start {vm} boots it from its disks",
        )

    async def _ask(self, call: Callable[[], T]) -> T:
        """Call the disk service. That works without libvirtd, which may restart during a copy of hours."""
        return await asyncio.get_running_loop().run_in_executor(self._movers, call)

    async def _copy_disks(
        self, vm: str, disk: str, spec: VmSpec, address: str, cap_mibps: float, abort: asyncio.Future[None]
    ) -> None:
        """Return when the destination has the disks, so that the guest's pause does not grow with them."""
        names = [*names_of(disk, spec)]

        def precopy(count: int) -> int | None:
            # Also poll the disks that are in sync: a copy that is not polled expires.
            found = (self._disks.precopy(name, address, cap_mibps * 2**20) for name in names[:count])
            left = [each for each in found if each is not None]
            return sum(left) if left else None

        # Only a completely fetched disk can be migrated again.
        fetch = partial(self._disks.elsewhere_bytes, disk, spec)
        await self._await_copy(vm, address, "fetching its disk from its former host", fetch, abort)
        for count in range(1, len(names) + 1):  # in turn, so that each has all of the bandwidth
            what = f"copying disk {count} of {len(names)}" if len(names) > 1 else "copying its disk"
            await self._await_copy(vm, address, what, partial(precopy, count), abort)

    async def _await_copy(
        self,
        vm: str,
        address: str,
        what: str,
        bytes_left: Callable[[], int | None],
        abort: asyncio.Future[None],
    ) -> None:
        """Poll until `bytes_left` is None. `progress.ProgressMonitor` aborts a copy that stands still."""
        key, pause_s, backoff = (vm, address, what), 0.0, Backoff(_POLL_S / 16, _POLL_S)
        while not abort.done():
            try:
                await self._call(vm, lambda d: d.uuid(vm))  # raises if the guest has ended
                left_bytes = await self._ask(bytes_left)
                if abort.done():
                    break
                if left_bytes is None:
                    self._totals.pop(key, None)
                    return
                total_bytes = self._totals[key] = max(self._totals.pop(key, 0), left_bytes)
                if len(self._totals) > _MOVES_MAX:
                    del self._totals[next(iter(self._totals))]
                self.waiting[vm] = Step(what, (total_bytes - left_bytes) / 2**20, total_bytes / 2**20)
            except Unreachable as error:  # an outage, or the disk service or libvirtd restarts
                if vm not in self.waiting:
                    raise
                self.waiting[vm] = replace(self.waiting[vm], obstacle=error.message)
            pause_s = backoff.after(pause_s)
            await asyncio.wait({abort}, timeout=pause_s)
        raise OperationFailed(_NOT_BEGUN)

    async def inherit(self, vm: str) -> None:
        """Watch a migration that a previous agent started, and abort it if it makes no progress."""
        pace, why, tries = Pace(_now_s(), self._config.migration_timeout_s), "", _ABORT_TRIES
        self.inherited.add(vm)
        with suppress(LucError):  # the VM has left, or libvirtd is down
            disk, spec = await self._call(vm, lambda d: (d.uuid(vm), d.spec_of(vm)))
            downtime = Downtime(spec)
            while tries and (progress := await self.progress(vm)) is not None:
                try:
                    pace.poll(_now_s(), progress)
                except OperationFailed as error:
                    why, tries = error.message, tries - 1
                    await self.abort(vm)
                await self._steer(vm, disk, downtime, progress)
                await asyncio.sleep(_POLL_S)  # poll: libvirt sends no event for a job that failed
            if why:
                text = f"begun before the agent restarted: {why}; it is still here"
                self._publish(DomainChanged(vm, "migration-failed", text))
        self.inherited.discard(vm)

    async def cancel(self, vm: str) -> None:
        """Abort a migration on request, so that the failure is not blamed on a host."""
        if attempt := self._attempts.get(vm):
            attempt.on_request = True
        await self.abort(vm)

    async def abort(self, vm: str) -> None:
        """Abort the outgoing migration of `vm`, or an incoming one whose source is silent."""
        if attempt := self._attempts.get(vm):
            if attempt.in_post_copy:  # the guest would be lost
                return
            if not attempt.aborted.done():
                attempt.aborted.set_result(None)
        with suppress(LucError):  # nothing to abort: it has ended, or has not begun
            disk = await self._call(vm, lambda d: d.uuid(vm), self._quick)
            await self._ask(partial(self._disks.set_tunnel_timeout, disk, _ABORTED_SILENCE_S))
            await self._call(vm, lambda d: d.abort(vm), self._quick)

    def close(self) -> None:
        for cleanup in self._cleanups.values():
            cleanup.cancel()
        self._movers.shutdown(wait=False, cancel_futures=True)

    def completed(self, vm: str, downtime_ms: float) -> None:
        """Record the downtime of a successful migration."""
        downtime = self._downtimes.get(vm)
        if downtime is not None and not downtime.done():
            downtime.set_result(downtime_ms)

    async def progress(self, vm: str) -> MigrationProgress | None:
        """The progress of the migration of `vm`, or None if there is none. Raises `UnknownObject`."""
        return await self._call(vm, lambda d: d.progress(vm), self._quick)

    async def _attend(
        self,
        vm: str,
        disk: str,
        copying: asyncio.Future[None],
        pace: Pace,
        downtime: Downtime,
        *,
        post_copy: bool,
    ) -> None:
        """Watch the migration until it ends. If it makes no progress, abort and raise `OperationFailed`."""
        attempt = self._attempts[vm]
        while not (await asyncio.wait({copying}, timeout=_POLL_S))[0]:
            progress = None
            with suppress(LucError):  # libvirtd is restarting
                progress = await self.progress(vm)
            try:
                pace.poll(_now_s(), progress)
            except OperationFailed as error:
                if not attempt.in_post_copy:  # which cannot be aborted
                    await self._end(vm, copying, error)
                    return
            if progress:
                self.waiting[vm] = pace.step(_now_s(), progress)
            if attempt.aborted.done():  # again, as the job may not have existed then
                await self.abort(vm)
            elif post_copy and pace.wants_post_copy and not attempt.in_post_copy:
                attempt.in_post_copy = True
                with suppress(LucError):  # it has just ended
                    await self._call(vm, lambda d: d.start_post_copy(vm), self._quick)
                    await self._ask(partial(self._disks.limit_tunnel, disk, 0.0))  # the guest waits for pages
            elif attempt.in_post_copy or (progress and progress.can_wait):
                await self._ask(partial(self._disks.set_tunnel_timeout, disk, OUTAGE_S))
                await self._steer(vm, disk, downtime, progress)

    async def _steer(
        self, vm: str, disk: str, downtime: Downtime, progress: MigrationProgress | None
    ) -> None:
        if progress and progress.can_wait:
            downtime.follow(progress)
            await self._permit(vm, disk, downtime)

    async def _permit(self, vm: str, disk: str, downtime: Downtime) -> None:
        link_bytes_s = await self._ask(partial(self._disks.tunnel_rate_bytes_s, disk))
        with suppress(LucError):  # it has just ended, or libvirtd is restarting
            await self._call(
                vm, lambda d: d.permit_downtime(vm, downtime.permitted_ms, link_bytes_s), self._movers
            )

    async def _end(self, vm: str, copying: asyncio.Future[None], why: OperationFailed) -> None:
        """Repeat the abort until the migration has ended. Raise `why` unless it succeeded after all."""
        for _ in range(_ABORT_TRIES):
            await self.abort(vm)
            if (await asyncio.wait({copying}, timeout=1.0))[0]:
                break
        else:
            # Nobody awaits it from here on. Fetch its exception, or asyncio logs it as never retrieved.
            copying.add_done_callback(lambda ended: ended.exception())
        if not copying.done() or copying.exception() is not None:
            raise why

    async def _failed(self, vm: str, address: str, error: LucError) -> LucError:
        """Publish the failure of a migration, and build an error that says where the VM is now."""
        reason, spec = error.message.removeprefix(f"{vm}: "), None
        hint = error.hint or "luc events says more; luc doctor checks the connections between hosts"
        if self._attempts[vm].on_request and not isinstance(error, Refused | Unreachable):
            reason, hint = "it was aborted on request", ""
        try:
            spec = await self._call(vm, lambda d: d.spec_of(vm), self._quick)
            where = f"it is still here, {await self._call(vm, lambda d: d.state(vm), self._quick)}"
            if isinstance(error, Unreachable):
                reason = "the destination stopped answering"
        except Unreachable:
            where = "its location is unknown until this host's hypervisor answers again"
        except LucError:
            where = "it does not run here any more"
        if not isinstance(error, Refused):  # refused: it never began
            self._publish(DomainChanged(vm, "migration-failed", reason, spec))
        cls = type(error) if isinstance(error, (Refused, Unreachable)) else OperationFailed
        return cls(f"migration of {vm} to {address}: {reason}; {where}", hint=hint)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
