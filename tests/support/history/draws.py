"""What the draw of an operation works with: the table of draws, the model, and random choices."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple, TypeVar

import msgspec

from lucos.api import requests
from lucos.api.answers import DrainReport, RecoveryRow
from lucos.environments.name_lookup import ve_of
from lucos.model import Outcome
from lucos.model.vefile import VeFile
from support.history.model import SUSPENDED, Disk, State
from support.history.refusals import Refusal
from support.history.scale import MEMORY_MIN_MIB, Scale

VES, DATA_DISKS = ("a", "a", "a", "b"), ("d", "d", "e")
COPY = "x"
"""The VE that clones and restored backups become. It is also a VM's name, as one cloned VM gets its VE's."""
LAN, TARGET, TAG = "office", "nas", "prod"
RESTART = 'restart = "on-failure"'
# Lines of [ve] and of [reliability].
KINDS = (
    *[("", "")] * 3,
    *[("", RESTART)] * 3,
    ('durability = "replicated"', ""),
    ('durability = "every 10 s"', ""),
    ('durability = "every 10 s"', RESTART),
    ('durability = "host"', RESTART),
    ('disk = "fresh"', RESTART),
    ("", f'{RESTART}\nrestart_from = "checkpoint"'),
    ("", f'{RESTART}\nrestart_from = "image"'),
)

T = TypeVar("T")
Operation = type[requests.Request[Any]]


class Command(NamedTuple):
    """A request, and its `effect` on the model. The volumes in `back` may go back in time.

    `refusals` are those that the model cannot rule out. `host` is where to send it, by default anywhere.
    With several sites, it is `typed_in` one, and its objects are in `site`.
    """

    request: requests.Request[Any]
    effect: Callable[[State], object] = lambda _: None
    back: Collection[str] = ()
    refusals: Collection[Refusal] = ()
    host: str = ""
    site: str = ""
    typed_in: str = ""

    def __str__(self) -> str:
        given = msgspec.structs.asdict(self.request)
        words = (
            " ".join(value.text.split()) if name == "file" else f"{name}={msgspec.to_builtins(value)}"
            for name, value in given.items()
            if value and name not in ("plan", "revision")
        )
        return " ".join((self.request.op, *words))


class Answer(NamedTuple):
    result: Any = None
    error: str = ""

    @property
    def ok(self) -> bool:
        return not self.error

    @classmethod
    def of(cls, result: Any) -> Answer:
        """A result that reports a failure for one VM is an error."""
        each = result if isinstance(result, list) else getattr(result, "outcomes", [result])
        failed = {it.vm: it.error or it.state for it in each if isinstance(it, Outcome) and not it.ok}
        failed |= {it.ve: it.error for it in each if isinstance(it, RecoveryRow) and it.error}
        failed = result.stuck if isinstance(result, DrainReport) else failed
        return cls(result, "; ".join(f"{vm}: {why}" for vm, why in failed.items()))


class Done(NamedTuple):
    """A command that succeeded. The state `before` it is None if another command overlapped it."""

    request: Any
    result: Any
    before: State | None


class NotNow(Exception):
    """The operation has nothing to act on."""


@dataclass
class Draw:
    """A `careless` draw ignores preconditions. The drawn command will overlap the one that is `running`."""

    random: Random
    scale: Scale
    ask: Callable[[requests.Request[Any]], Any]
    state: State = field(default_factory=State)
    past: list[Done] = field(default_factory=list)
    careless: bool = False
    running: Command | None = None
    number: int = 0
    _headers: dict[str, str] = field(default_factory=dict)

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def pick(self, among: Iterable[T], fits: Callable[[T], object] = lambda _: True) -> T:
        if not (found := [it for it in among if self.careless or fits(it)]):
            raise NotNow
        return self.random.choice(found)

    def _in_state(self, among: Iterable[str], states: tuple[str, ...]) -> str:
        members = self.state.members

        def fits(name: str) -> bool:
            awake = not states or SUSPENDED in states or not members(ve_of(name), SUSPENDED)
            return awake and members(name, *states) == members(name)

        return self.pick(among, fits)

    def vm(self, *states: str) -> str:
        return self._in_state(sorted(self.state.vms), states)

    def ve(self, *states: str) -> str:
        """A VE whose VMs are all in one of these states."""
        return self._in_state(self.state.ves, states)

    def target(self, *states: str) -> str:
        return self._in_state([*self.state.ves, *sorted(self.state.vms)], states)

    def new_ve(self, names: Iterable[str] = VES) -> str:
        return self.pick(names, lambda name: name not in self.state.ves)

    def disk(self, fits: Callable[[Disk], object] = bool) -> str:
        return self.pick(sorted(self.state.disks), lambda name: fits(self.state.disks[name]))

    def port(self) -> int:
        return 8000 + self.number

    def earlier(self, kind: Operation, *until: Operation) -> list[Done]:
        """The successful commands of a `kind` since the last of the kinds in `until`, the latest last."""
        first = max((at + 1 for at, it in enumerate(self.past) if isinstance(it.request, until)), default=0)
        return [it for it in self.past[first:] if isinstance(it.request, kind)]

    def file(self, ve: str) -> VeFile:
        if ve not in self._headers or self.chance(0.15):
            self._headers[ve] = self._header(ve)
        vms = self.pick(("x", "y", "xy", "xy"))
        text = self._headers[ve] + "".join(self._vm_table(ve, vm) for vm in vms)
        if "[network]" in text and self.chance(0.4):
            text += f'[[publish]]\nport = {self.port()}\nto = "{vms[0]}"\n'
        name = self.pick(DATA_DISKS)
        disk = self.state.disks.get(name, Disk(self.scale.disk_gib))
        if self.chance(0.5) and (self.careless or disk.vm in ("", f"{ve}.{vms[0]}")):
            size_gib = disk.size_gib or self.scale.disk_gib
            text += f'[[disk]]\nname = "{name}"\nvm = "{vms[0]}"\nsize_gib = {size_gib}\n'
        return VeFile(text)

    def _header(self, ve: str) -> str:
        of_ve, reliability = self.pick(KINDS)
        text = f'[ve]\nname = "{ve}"\nimage = "mini"\n{of_ve}\n[reliability]\n{reliability}\n'
        if self.chance(0.25):
            text += f"checkpoint_every_s = {max(round(self.scale.transfer_s), 10)}\n"
        if self.chance(0.15):
            text += f'[backup]\nevery = "{self.backup_period}"\n'
        return text + ("[network]\n" if self.chance(0.6) else "")

    @property
    def backup_period(self) -> str:
        return f"{1 + round(self.scale.transfer_s / 60)} min"

    def _vm_table(self, ve: str, name: str) -> str:
        scale, had = self.scale, self.state.vms.get(f"{ve}.{name}")
        memory_mib = max(scale.memory_mib // self.pick((1, 1, 4)), MEMORY_MIN_MIB)
        text = f'[[vm]]\nname = "{name}"\ncpu = {scale.cpus}\nmemory_mib = {memory_mib}\n'
        text += f'disk_gib = {had.disk_gib if had else scale.disk_gib}\nworkload = "{scale.workloads[0]}"\n'
        return text + (f'lan = "{LAN}"\n' if self.chance(0.3) else "")


Drawer = Callable[[Draw], Command]
Draws = dict[Operation, tuple[Drawer, float]]
DRAWS: Draws = {}


def draws(operation: Operation, weight: float, table: Draws = DRAWS) -> Callable[[Drawer], Drawer]:
    """Register the function that draws an operation. The weight counts while the operation is possible."""

    def enter(drawer: Drawer) -> Drawer:
        table[operation] = drawer, weight
        return drawer

    return enter
