"""Runs many long operations at once on one set of servers: a wave.

1. Each case prepares its data, and yields its command.
2. The links become slow, and the commands start one by one, each on a terminal of its own.
3. The slow links drop all packets for 30 s.
4. When all commands have lasted long enough, the links become fast.
5. Each case continues, and verifies its data.
"""

import os
import pty
import re
import select
import signal
import subprocess
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from lucos.lab.processes import PATIENCE_S

OUTAGE_S = 30.0
POLL_S = 10.0
START_S = 6.0  # commands that all start at once starve the agents of CPU
HANG_S = 4 * PATIENCE_S
_DECORATION = re.compile(r"\x1b\[[\d;?]*[a-zA-Z]|[\u2500-\u28ff]|[-\d]+:[-\d]+:[-\d]+")
"""Colours, spinners, bars and clocks, which change without progress."""


class Command(NamedTuple):
    """The words after `luc`. If the work continues in the background, `pending` returns its progress."""

    host: str
    words: str
    pending: Callable[[], str | None] = lambda: None


@dataclass
class Result:
    """`shown` has each line that the user saw: `early` until the outage's end, `progress` until step 4."""

    name: str
    shown: list[str] = field(default_factory=list)
    early: list[str] = field(default_factory=list)
    progress: list[str] = field(default_factory=list)
    timeline: list[str] = field(default_factory=list)
    lasted_s: float = 0.0
    error: str = ""

    def note(self, text):
        self.timeline.append(f"{time.strftime('%T')} {text}")

    @contextmanager
    def catching(self):
        """One case's failure does not end the others."""
        try:
            yield
        except Exception:
            self.error = traceback.format_exc(-2)
            say(f"{self.name} failed: {self.error}")


class Wave:
    """`scene(luc)` sets the servers up, yields for step 1, and then yields what it has throttled."""

    def __init__(self, scene, hosts):
        self.name, self.hosts, self._scene = scene.__name__, hosts, scene
        self.cases, self.requests = {}, set()

    def case(self, *requests):
        """Register a generator that takes the servers and a data size. Its command sends these requests."""

        def register(case):
            self.cases[case.__name__] = case
            self.requests.update(requests)
            return case

        return register

    def run(self, luc, names, lasts_s, size_mib):
        results = {name: Result(name) for name in names}
        cases, commands = {name: self.cases[name](luc, size_mib) for name in names}, {}

        def prepare(name):
            say(f"preparing {name}")
            with results[name].catching():
                commands[name] = next(cases[name])

        def verify(name):
            with results[name].catching():
                if not results[name].error:
                    next(cases[name], None)
                    say(f"{name} is verified")

        with ExitStack() as stack:
            scene = self._scene(luc)
            for generator in (scene, *cases.values()):
                stack.callback(generator.close)
            next(scene)
            with ThreadPoolExecutor(3) as threads:
                [*threads.map(prepare, names)]
            _run_slowly(luc, commands, results, next(scene), lasts_s)
            for name in names:
                verify(name)
        return results


def wave(hosts):
    return lambda scene: Wave(scene, hosts)


def say(text):
    print(time.strftime("%T"), text, flush=True)


def _run_slowly(luc, commands, results, links, lasts_s):
    threads = ThreadPoolExecutor(len(results))
    running = []
    try:
        for name, command in commands.items():
            running.append(threads.submit(_follow, luc, command, results[name], lasts_s))
            wait(running[-1:], START_S)
        wait(running, lasts_s / 3)
        with ExitStack() as outages:
            for link in links:
                outages.enter_context(link.outage())
            say("the outage starts")
            wait(running, OUTAGE_S)
        say("the outage has ended")
        for result in results.values():
            result.early = [*result.shown]
            result.note("the outage has ended")
        wait(running, lasts_s * 2 / 3 - OUTAGE_S)
        for result in results.values():
            result.progress = result.shown[len(result.early) :]
            result.note("the links become fast")
    finally:
        threads.shutdown(wait=False)  # after Ctrl-C, the commands end with their servers
        for link in links:
            link.throttle(None)
    say("the links are fast again")
    wait(running)


def _follow(luc, command, result, lasts_s):
    began_s = time.monotonic()
    deadline_s = began_s + lasts_s + HANG_S
    said_s = -POLL_S

    def show(line):
        nonlocal said_s
        if (line := " ".join(_DECORATION.sub("", line).split())) and line not in result.shown:
            result.shown.append(line)
            result.note(line)
            if (now_s := time.monotonic() - began_s) >= said_s + POLL_S:
                said_s = now_s
                say(f"{result.name}: {line}")

    with result.catching():
        code = _type(luc.machines[command.host], command.words, show, deadline_s)
        assert code == 0, f"luc {command.words} exited with {code}: {result.shown[-4:]}"
        while progress := command.pending():
            show(progress)
            assert time.monotonic() < deadline_s, f"it hangs at: {progress}"
            time.sleep(POLL_S)
    result.lasted_s = time.monotonic() - began_s
    say(f"{result.name} ended after {result.lasted_s:.0f} s")


def _type(machine, words, show, deadline_s):
    """Run `luc` on a terminal, and return its exit code."""
    screen, terminal = pty.openpty()
    argv = machine.command("env", "TERM=xterm", "COLUMNS=400", "sh", "-c", f"luc {words}")
    files = {"stdin": subprocess.DEVNULL, "stdout": terminal, "stderr": terminal}
    with open(screen, "rb", 0) as output, subprocess.Popen(argv, start_new_session=True, **files) as process:
        os.close(terminal)
        rest = b""
        with suppress(OSError):  # the terminal has closed
            while time.monotonic() < deadline_s:
                if select.select([output], [], [], POLL_S)[0]:
                    *lines, rest = re.split(rb"[\r\n]", rest + output.read(1 << 16))
                    for line in lines:
                        show(line.decode(errors="replace"))
            os.killpg(process.pid, signal.SIGKILL)
    return process.returncode
