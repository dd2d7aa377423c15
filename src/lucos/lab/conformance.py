"""Runs the conformance suite of hypervisors on a driver, in a lab of two hosts without agents.

On each host, this module runs as a program that opens the driver and passes the port's messages on.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import sys
import traceback
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path

from msgspec.structs import replace

from lucos.actors import Message, UnderWay
from lucos.actors.ports import DomainChanged, Subscribe
from lucos.cluster.disk_service import hypervisor_settings
from lucos.common.errors import LucError, OperationFailed, UnknownObject
from lucos.control.config import dump_config, load_config
from lucos.hypervisors.adapters import check_platform, open_hypervisor
from lucos.hypervisors.conformance import SCENARIOS, Client, Scenario
from lucos.lab import host as hosts
from lucos.lab.lab import lab_down, lab_up
from lucos.lab.processes import JOIN, PATIENCE_S
from lucos.lab.record import Host, data_dir, read_record
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

_LINE_BYTES_MAX = 16 * 1024 * 1024
_NOBODY = "10.77.1.250"


class LabHosts:
    """The `HypervisorDriver` of the scenarios."""

    def __init__(self, pair: Sequence[Host]) -> None:
        self.hosts = {host.name: host for host in pair}
        self.changes: dict[str, list[DomainChanged]] = {name: [] for name in self.hosts}
        self._running: dict[str, tuple[asyncio.subprocess.Process, asyncio.Task[None]]] = {}
        self._answers: dict[tuple[str, int], Message] = {}
        self._news = asyncio.Event()

    async def start(self, name: str) -> None:
        """Open the driver on that host, as an agent does when it starts."""
        host, pipe = self.hosts[name], asyncio.subprocess.PIPE
        inside = hosts.inside(host, sys.executable, "-m", "lucos.lab.conformance")
        command = ("sh", "-c", JOIN, str(host.cgroup("agent")), *inside)
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, limit=_LINE_BYTES_MAX
        )
        assert process.stdout is not None
        if not await process.stdout.readline():
            await process.communicate()
            raise OperationFailed(f"the driver did not start on {name}")
        self._running[name] = process, asyncio.create_task(self._listen(name, process.stdout))

    async def stop(self, name: str, *, crash: bool = False) -> None:
        process, listening = self._running.pop(name)
        assert process.stdin is not None
        if crash and process.returncode is None:
            process.kill()
        process.stdin.close()
        await listening
        await process.wait()

    async def close(self, *, crash: bool) -> None:
        for name in [*self._running]:
            await self.stop(name, crash=crash)

    async def _listen(self, name: str, lines: asyncio.StreamReader) -> None:
        async for line in lines:
            message = pickle.loads(b64decode(line))
            if isinstance(message, DomainChanged):
                self.changes[name].append(message)
            elif not isinstance(message, UnderWay):
                self._answers[name, message.call_id] = message
            self._news.set()
        self._news.set()

    def tell(self, host: str, message: Message) -> None:
        given = self._running[host][0].stdin
        assert given is not None
        given.write(_line(message))

    async def answer(self, host: str, call_id: int) -> Message:
        await self.until(lambda: (host, call_id) in self._answers, f"answer of {host}")
        return self._answers.pop((host, call_id))

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(PATIENCE_S):
                while not condition():
                    if ended := [name for name, (_, task) in self._running.items() if task.done()]:
                        raise OperationFailed(f"the driver has ended on {ended[0]}")
                    self._news.clear()
                    await self._news.wait()
        except TimeoutError:
            raise OperationFailed(f"no {what} within {PATIENCE_S:g} s") from None

    def address(self, host: str) -> str:
        return self.hosts[host].address if host in self.hosts else _NOBODY


@contextmanager
def two_hosts(driver: str, program: str) -> Iterator[Sequence[Host]]:
    """A lab with disk services, and a store of its own that has the mini image."""
    name = f"driver{os.getpid()}"
    lab_up(name, nodes=2, cpus=2.0, agents=False, driver=driver, program=program)
    try:
        with closing(Library(data_dir(name))) as images:
            install_mini(images, progress=lambda _: None)
        pair = read_record(name).hosts
        for host in pair:
            config = load_config(file := host.root_dir / "etc/luc/agent.toml")
            own = replace(config.images, stores=(str(data_dir(name) / "store"),))
            file.write_text(dump_config(replace(config, images=own)))
            hosts.start_disks(host)
        yield pair
    finally:
        lab_down(name)


@asynccontextmanager
async def opened(pair: Sequence[Host]) -> AsyncIterator[LabHosts]:
    """Both hosts with the driver, and without the VMs and disks that an earlier scenario has left."""
    both, crash = LabHosts(pair), True
    try:
        await asyncio.gather(*map(both.start, both.hosts))
        await Client(both).clear()
        yield both
        crash = False
    finally:
        await both.close(crash=crash)


def conform(
    driver: str, program: str, names: Sequence[str], tell: Callable[[str, str], None]
) -> dict[str, str]:
    """Run the named scenarios, or all. Return each one's error or "", and pass it to `tell` at once."""
    known = {scenario.__name__: scenario for scenario in SCENARIOS}
    if unknown := [name for name in names if name not in known]:
        raise UnknownObject(f"there is no scenario {unknown[0]!r}", hint=f"there are: {', '.join(known)}")
    failures = {}
    with two_hosts(driver, program) as pair:
        for name in names or known:
            failures[name] = asyncio.run(_play(known[name], pair))
            tell(name, failures[name])
    return failures


async def _play(scenario: Scenario, pair: Sequence[Host]) -> str:
    async with opened(pair) as both:
        try:
            async with asyncio.timeout(2 * PATIENCE_S):
                await scenario(both)
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)
            frame = [each for each in frames if each.filename == scenario.__code__.co_filename][-1]
            return f"{frame.filename}:{frame.lineno}: {frame.line}: {str(error) or type(error).__name__}"
    return ""


def _line(message: Message) -> bytes:
    return b64encode(pickle.dumps(message)) + b"\n"


async def _serve() -> None:
    with open(os.dup(1), "wb") as out:
        os.dup2(2, 1)  # keep the driver's output out of the message stream

        def write(line: bytes) -> None:
            out.write(line)
            out.flush()

        settings = hypervisor_settings(load_config(Path("/etc/luc/agent.toml")))
        hypervisor = open_hypervisor(settings, lambda _, message: write(_line(message)))
        try:
            await hypervisor.start()
            check_platform(settings.driver, hypervisor.platform)
            write(b"\n")
            hypervisor.receive(Subscribe(), "suite")
            while line := await asyncio.to_thread(sys.stdin.buffer.readline):
                hypervisor.receive(pickle.loads(b64decode(line)), "suite")
        finally:
            await hypervisor.close()


if __name__ == "__main__":
    try:
        asyncio.run(_serve())
    except LucError as failure:
        sys.exit(failure.in_full)
