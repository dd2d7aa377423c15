"""Requests about hosts."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from lucos.api import answers
from lucos.api.answers import (
    BmcRow,
    Finding,
    NodeRow,
    Outcome,
    PowerRow,
)
from lucos.api.power_saving import SavingStatus
from lucos.api.requests.base import Request
from lucos.model.tags import Tags
from lucos.model.vm.counted import DeviceClass


class Ping(Request[dict[str, Any]], frozen=True):
    """Answers with `node`, `version`, `pid`, and the `cpus` that VMs may use there."""


class Doctor(Request[list[Finding]], frozen=True):
    everyone: bool = False


class Exposure(Request[answers.Exposure], frozen=True):
    """`restarting`: answer with an empty `cluster` if no VM asks for a restart, or there is only one host."""

    restarting: bool = False


class Nodes(Request[list[NodeRow]], frozen=True):
    quick: bool = False


class Events(Request[None], frozen=True):
    """`near`: ask only hosts in the agent's view, and do not warn of silent ones."""

    since_s: float = 0.0
    limit: int = 100
    follow: bool = False
    near: bool = False


class Drain(Request[answers.DrainReport], frozen=True):
    """Without `timeout_s`, gives up after five minutes without a migration or other work on a VM.

    `restart_vms`: shut down the VMs with host devices, and start them on other hosts.
    """

    node: str
    wait: bool = True
    timeout_s: float | None = None
    restart_vms: bool = False


class HostPowerOff(Request[str], frozen=True):
    """Move a host's VMs and data away, and shut it down. Answers with text for the user."""

    node: str


class HostPowerOn(Request[str], frozen=True):
    """Wake a host, or abort its stop, and wait until it is back. Answers with text for the user."""

    node: str


class HostPowerStatus(Request[list[PowerRow]], frozen=True):
    """Show the power state of one host or all hosts, and why they stay on."""

    node: str = ""


class Undrain(Request[None], frozen=True):
    node: str


class Evacuate(Request[list[Outcome]], frozen=True):
    """Drain the asked host before its shutdown. VMs that cannot migrate within `move_s` are suspended."""

    move_s: float | None = None


class Invite(Request[answers.Invitation], frozen=True):
    """Let other hosts join, for an hour. Each autonomous site that joins with the token gets the `tags`."""

    tags: Tags = ()


class Keys(Request[answers.KeyState], frozen=True):
    """The status of the CA, the keys and their rotation."""


class RenewKeys(Request[None], frozen=True):
    """Start rotating the gossip key, and with `authority` the CA too. `keys` reports the progress."""

    authority: bool = False


class Leave(Request[None], frozen=True):
    """Stop the asked agent."""


class Depart(Request[None], frozen=True):
    """Remove the asked host from the cluster: its registry membership, its name and its certificate."""

    force: bool = False


class Remove(Request[None], frozen=True):
    """Remove a permanently lost host. Other hosts refuse it if it comes back."""

    node: str


class SiteLs(Request[list[answers.SiteRow]], frozen=True):
    """The sites, and what each survives. `cached`: do not ask other autonomous sites.

    `others`: list only other autonomous sites.
    """

    cached: bool = False
    others: bool = False


class SelectedSite(msgspec.Struct, frozen=True):
    """`is_local`: the asked agent belongs to it. `is_lost`: the last exchange with it has failed."""

    name: str
    tags: tuple[str, ...] = ()
    is_local: bool = False
    is_lost: bool = False


class SelectSites(Request[list[SelectedSite]], frozen=True):
    """The autonomous sites that a selector means, such as `all` or `tag:shop,paris`. Asks no other site.

    `check_login`: refuse if the caller cannot send requests to them.
    """

    sites: str
    check_login: bool = False


class TagSites(Request[list[SelectedSite]], frozen=True):
    """Add and remove tags of the autonomous sites that the selector `sites` means."""

    sites: str
    add: Tags = ()
    remove: Tags = ()

    @property
    def subject(self) -> str:
        return self.sites


class SiteJoin(Request[list[str]], frozen=True):
    """Make this unused cluster an autonomous site of the inviting cluster. Answers with text for the user."""

    address: str
    token: str


class AdmitSite(Request[str], frozen=True):
    """A step of `SiteJoin`: the inviting site passes the proposal to the primary. Both texts are JSON."""

    proposal: str


class PlanSplit(Request[answers.SplitPlan], frozen=True):
    """What `SplitSite` would move, and what blocks it."""

    name: str


class SplitSite(Request[str], frozen=True):
    """Start making a site of this registry autonomous. Answers with text for the user."""

    name: str


class ShowSplit(Request[answers.SplitStatus], frozen=True):
    """The progress of the latest split."""


class AbortSplit(Request[None], frozen=True):
    """Roll back the split of a site, unless the split is committed."""

    name: str


class LanHost(msgspec.Struct, frozen=True):
    """A LAN on one host. `local`: the host's agent.toml defines it."""

    host: str
    interface: str
    state: Literal["ready", "pending", "failed", "unreachable"]
    problem: str = ""
    local: bool = False


class LanRow(msgspec.Struct, frozen=True):
    """A LAN that is not `managed` exists only in the agent.toml of its hosts."""

    name: str
    interface: str
    vlan: int
    site: str
    managed: bool
    hosts: tuple[LanHost, ...]
    vms: tuple[str, ...]


class Lans(Request[list[LanRow]], frozen=True):
    """List all LANs, or the LAN `name`, with its state on each host."""

    name: str = ""


class AddLan(Request[LanRow], frozen=True):
    """Add a LAN to all hosts, or to those of `site`. If a host fails, no host keeps the change.

    `hosts` maps hosts to other interfaces; "" leaves a host out. For an existing LAN, only these change.
    """

    name: str
    interface: str = ""
    vlan: int = 0
    site: str = ""
    hosts: dict[str, str] = {}


class RemoveLan(Request[None], frozen=True):
    """Remove a LAN that no VM uses."""

    name: str


class PowerSaving(Request[SavingStatus], frozen=True):
    """Show the settings of power saving, and why each host is on or off."""


class SetPowerSaving(Request[None], frozen=True):
    """Switch power saving on or off. A setting that is not given keeps its value.

    `idle_s`: how long the load must be low before a host sleeps.
    `cpu_pct`: the CPU load of a site's running hosts above which another host wakes.
    `spare`: how many hosts' capacity stays free in each site.
    `copy_gib`: the most disk data that may be copied to empty a host.
    `keep`: hosts that are never put to sleep.
    """

    on: bool
    idle_s: Annotated[int, Meta(ge=15, le=86_400)] | None = None
    cpu_pct: Annotated[int, Meta(ge=10, le=90)] | None = None
    spare: Annotated[int, Meta(ge=1, le=1000)] | None = None
    copy_gib: Annotated[int, Meta(ge=0, le=1_000_000)] | None = None
    keep: tuple[str, ...] | None = None


_Text = Annotated[str, Meta(max_length=300)]


class SetBmc(Request[BmcRow], frozen=True):
    """Check a host's BMC, and store it. `address` is `redfish://ADDRESS`, `ipmi://ADDRESS` or `wol://NIC`.

    `fingerprint` is the SHA-256 of the Redfish certificate. `force` accepts a BMC that fails verification.
    """

    node: str
    address: _Text
    user: _Text = ""
    password: _Text = ""
    fingerprint: _Text = ""
    force: bool = False


class BmcCertificate(Request[str], frozen=True):
    """Get the SHA-256 of a BMC's certificate. It is empty if there is none, or if it is already pinned."""

    node: str
    address: _Text


class Bmcs(Request[list[BmcRow]], frozen=True):
    """List the stored BMCs, without contacting them."""


class CheckBmc(Request[BmcRow], frozen=True):
    """Read a BMC's power state and watts, even if it has rejected the password before."""

    node: str


class RemoveBmc(Request[None], frozen=True):
    """Remove a host's BMC and its password."""

    node: str


DeviceSelector = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[0-9a-fA-F:.-]{3,32}\Z",
        description="an address or a model from luc device ls",
        examples=["10de:20b5"],
    ),
]


class DeviceRow(msgspec.Struct, frozen=True):
    """A PCI function or a USB device. `problem` says why no VM can get it.

    `model` is VENDOR:PRODUCT. A virtual function has the address of its physical function as `parent`.
    """

    address: str
    bus: Literal["pci", "usb"]
    model: str
    kind: str = ""
    description: str = ""
    driver: str = ""
    iommu_group: int | None = None
    numa_node: int | None = None
    parent: str = ""
    vfs: int = 0
    vfs_max: int = 0
    device_class: str = ""
    vm: str = ""
    problem: str = ""
    host: str = ""


class Devices(Request[list[DeviceRow]], frozen=True):
    """List the devices of `hosts` or of all hosts, or those of the class `name`."""

    name: str = ""
    hosts: tuple[str, ...] = ()


class AddDevices(Request[list[DeviceRow]], frozen=True):
    """Add devices to the class `name`, on `hosts` or on all hosts. All hosts are checked first.

    With `vfs`, each device gets that many SR-IOV virtual functions, which join the class instead.
    """

    name: DeviceClass
    devices: Annotated[tuple[DeviceSelector, ...], msgspec.Meta(min_length=1, max_length=256)]
    hosts: tuple[str, ...] = ()
    vfs: Annotated[int, msgspec.Meta(ge=0, le=256)] = 0
    allow_no_reset: bool = False


class RemoveDevices(Request[None], frozen=True):
    """Return `devices` of the class `name`, or all its devices, to their hosts."""

    name: DeviceClass
    devices: Annotated[tuple[DeviceSelector, ...], msgspec.Meta(max_length=256)] = ()
    hosts: tuple[str, ...] = ()
