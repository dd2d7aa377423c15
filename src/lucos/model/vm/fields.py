"""One row for each setting of a VM. VE files, edits, owners' rights and options of `luc` derive from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeVar, get_args, get_origin

import msgspec

from lucos.model.entities import VmSpec
from lucos.model.names import VmName
from lucos.model.vm.counted import DeviceClass, DeviceCount
from lucos.model.vm.data_disk import DiskGib
from lucos.model.vm.hardware import Hardware, NumaNodes, PageSize
from lucos.model.vm.pools import PoolName

S = TypeVar("S", bound=msgspec.Struct)
Cpu = Annotated[int, msgspec.Meta(ge=1, le=255)]
MemoryMib = Annotated[int, msgspec.Meta(ge=1, le=16 * 1024 * 1024)]
SHUTDOWN_MAX_S = 7 * 86_400
ShutdownTimeoutS = Annotated[float, msgspec.Meta(ge=1, le=SHUTDOWN_MAX_S)]
Notes = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[^\x00-\x08\x0b-\x1f\x7f\ufffe\uffff]{0,4096}\Z",
        description="a text of up to 4,096 characters, without control characters",
    ),
]
_Devices = Annotated[dict[DeviceClass, DeviceCount], msgspec.Meta(max_length=16)]
# An owner's VM must not prevent a drain, and a pause must not look like a stall.
_DowntimeMs = Annotated[int, msgspec.Meta(ge=50, le=10_000)]
_DEFAULT = VmSpec("", "", "")
SMALL_MIB = _DEFAULT.memory_mib
"""The default memory size of a VM, until an agent has inspected its image."""


class Changes(Enum):
    """When a change to a field reaches the VM."""

    LIVE = "while it runs"
    GROWS = "while it runs, if that is more and within the maximum with which it started"
    RESTART = "when it was stopped and starts again"
    FIRST_START = "when it first starts"
    ELSEWHERE = "the file says it of the VE as a whole, or not at all"


class Owners(Enum):
    """Which values an owner may set, besides the default."""

    ANY = "all"
    CHECKED = "those that a rule in `lucos.access.quotas.fields` allows"
    NONE = "none"


class Option(NamedTuple):
    """An option of `luc launch` and `luc set`, for a `bool`, a `Literal`, a positive `int` or a `str`.

    `noun`: what an error calls a `Literal`'s values. `shown`: replaces the name and value in `luc set VM`.
    """

    help: str
    metavar: str | None = None
    noun: str = "valid value"
    shown: tuple[str, str] | None = None


class Setting(NamedTuple):
    """A field of the record `VmSpec`, or of its `Hardware`.

    `kind`, `default`: those of the key in [[vm]]. Without a kind, the VE file's reader fills the field.
    `since`: the release that all hosts need before a VM can have the setting, or one of its `new_values`.
    """

    name: str
    changes: Changes
    owners: Owners
    kind: Any = None
    option: Option | None = None
    default: object = None
    record: type[VmSpec | Hardware] = VmSpec
    since: str = ""
    new_values: tuple[str, ...] = ()

    @property
    def bare_kind(self) -> Any:
        """The kind without its constraints."""
        return get_args(self.kind)[0] if get_origin(self.kind) is Annotated else self.kind

    def value_in(self, vm: VmSpec) -> Any:
        """None if it is unset."""
        value = getattr(vm.hardware if self.record is Hardware else vm, self.name)
        return None if value is msgspec.UNSET else value

    def is_new_in(self, vm: VmSpec) -> bool:
        """Whether the VM needs the release `since`."""
        value = self.value_in(vm)
        return value in self.new_values if self.new_values else value is not None

    def requirement(self, vm: VmSpec) -> str:
        what = f'{self.name} = "{self.value_in(vm)}"' if self.new_values else self.name
        return f"{what} needs LUC OS {self.since} on all hosts"


def _hardware(name: str, owners: Owners, kind: Any = None, option: Option | None = None) -> Setting:
    return Setting(name, Changes.RESTART, owners, kind, option, record=Hardware)


# New rows go last: requests have their fields in this order.
SETTINGS = (
    Setting("id", Changes.ELSEWHERE, Owners.ANY),
    Setting("ve", Changes.ELSEWHERE, Owners.ANY),
    Setting("image", Changes.RESTART, Owners.CHECKED),
    Setting("cpu", Changes.GROWS, Owners.ANY, Cpu, default=_DEFAULT.cpu),
    Setting("memory_mib", Changes.GROWS, Owners.ANY, MemoryMib),
    Setting("cpu_model", Changes.RESTART, Owners.ANY),
    Setting("workload", Changes.LIVE, Owners.ANY, str, default=_DEFAULT.workload),
    Setting("constraints", Changes.ELSEWHERE, Owners.ANY),
    Setting("leased", Changes.ELSEWHERE, Owners.ANY),
    Setting("heartbeat_s", Changes.ELSEWHERE, Owners.ANY),
    Setting("interface", Changes.ELSEWHERE, Owners.NONE),
    Setting("cloud_init", Changes.FIRST_START, Owners.ANY),
    Setting("machine", Changes.ELSEWHERE, Owners.NONE),
    Setting("adopted", Changes.ELSEWHERE, Owners.NONE),
    Setting("fresh", Changes.RESTART, Owners.ANY),
    Setting("disk_gib", Changes.LIVE, Owners.ANY, DiskGib),
    Setting("lan", Changes.RESTART, Owners.ANY),
    Setting("disks", Changes.ELSEWHERE, Owners.ANY),
    Setting("durability", Changes.LIVE, Owners.ANY),
    Setting("hardware", Changes.RESTART, Owners.ANY),
    Setting("cdroms", Changes.LIVE, Owners.CHECKED),
    Setting("cards", Changes.RESTART, Owners.ANY),
    Setting("leases", Changes.ELSEWHERE, Owners.NONE),
    Setting("cpu_max", Changes.RESTART, Owners.ANY, Cpu),
    Setting("memory_max_mib", Changes.RESTART, Owners.ANY, MemoryMib),
    Setting("limits", Changes.LIVE, Owners.ANY),
    Setting("lan_allow", Changes.ELSEWHERE, Owners.ANY),
    Setting(
        "shutdown_timeout_s", Changes.LIVE, Owners.ANY, ShutdownTimeoutS, default=_DEFAULT.shutdown_timeout_s
    ),
    Setting("uuid", Changes.RESTART, Owners.NONE),
    Setting("vendor", Changes.ELSEWHERE, Owners.NONE),
    Setting("unset", Changes.ELSEWHERE, Owners.ANY),
    Setting("waits_for_host", Changes.LIVE, Owners.ANY),
    Setting("other_site", Changes.LIVE, Owners.ANY),
    Setting("near", Changes.LIVE, Owners.CHECKED, str),
    Setting("notes", Changes.LIVE, Owners.ANY, Notes),
    Setting("protected", Changes.LIVE, Owners.ANY, bool),
    Setting("pool", Changes.LIVE, Owners.CHECKED, PoolName),
    Setting("devices", Changes.RESTART, Owners.ANY, _Devices),
    Setting("image_hardware", Changes.ELSEWHERE, Owners.NONE),
    *(_hardware(name, Owners.ANY) for name in ("firmware", "tpm", "machine")),
    _hardware("disk_bus", Owners.ANY)._replace(since="0.5.0", new_values=("pvscsi", "lsi-sas")),
    _hardware("card_model", Owners.ANY)._replace(since="0.5.0", new_values=("vmxnet3",)),
    *(_hardware(name, Owners.ANY) for name in ("clock", "os", "sockets", "threads", "network_boot")),
    _hardware(
        "dedicated_cores",
        Owners.NONE,  # quotas of vCPUs assume that idle guests leave their cores to others
        bool,
        Option("Pin its vCPUs to cores of their own.", shown=("cores", "dedicated")),
    ),
    _hardware(
        "huge_pages",
        Owners.ANY,
        PageSize,
        Option("Back its memory with huge pages: 2M, 1G or off.", "SIZE", noun="page size"),
    ),
    _hardware(
        "numa_nodes", Owners.ANY, NumaNodes, Option("Place it on N NUMA nodes; 0 for no placement.", "N")
    ),
    Setting("overflow", Changes.LIVE, Owners.ANY, bool, since="0.5.0"),
    Setting(
        "downtime_max_ms",
        Changes.LIVE,
        Owners.ANY,
        _DowntimeMs,
        Option("Let a live migration pause it for up to MS ms: 50 to 10000; 0 for the default, 1000.", "MS"),
        since="0.5.0",
    ),
    Setting("nic_slots", Changes.RESTART, Owners.ANY, since="0.5.0"),
    Setting(
        "enroll_2023_cas",
        Changes.RESTART,
        Owners.ANY,
        bool,
        Option(
            "Add Microsoft's CAs of 2023 to older secure boot keys. Suspend BitLocker first.",
            shown=("CAs of 2023", "enrolled at each start"),
        ),
        since="0.5.0",
    ),
    Setting("generation_id", Changes.ELSEWHERE, Owners.NONE),
    Setting("slots", Changes.ELSEWHERE, Owners.ANY),
)
VM_FIELDS = {row.name: row.changes for row in SETTINGS if row.record is VmSpec}
FILE_KEYS = {row.name: row for row in SETTINGS if row.record is VmSpec and row.kind}
WITH_OPTION = {row.name: row for row in SETTINGS if row.option}


def with_settings(
    rows: Mapping[str, Setting], field: Callable[[Setting], tuple[Any, Any]]
) -> Callable[[type[S]], type[S]]:
    """Class decorator: append a field for each row to a struct. `field` gives its type and its default."""

    def extended(struct: type[S]) -> Any:
        fields = [(name, *field(row)) for name, row in rows.items()]
        namespace = {"__doc__": struct.__doc__}
        return msgspec.defstruct(
            struct.__name__, fields, bases=(struct,), module=struct.__module__, namespace=namespace
        )

    return extended


@with_settings(FILE_KEYS, lambda row: (row.kind | None if row.default is None else row.kind, row.default))
class VmTable(Hardware, frozen=True):
    """The `name` of a [[vm]], and its keys that go unchanged into the `VmSpec` field of the same name."""

    name: VmName
    if TYPE_CHECKING:  # the keys that the reader checks further
        cpu: int
        memory_mib: int | None
        workload: str
        disk_gib: int | None
        cpu_max: int | None
        memory_max_mib: int | None
        near: str | None
        protected: bool | None
        overflow: bool | None

    def spec_fields(self) -> dict[str, Any]:
        given = {key: value for key in FILE_KEYS if (value := getattr(self, key)) is not None}
        if devices := given.pop("devices", None):
            given["devices"] = tuple(sorted(devices.items()))
        return given
