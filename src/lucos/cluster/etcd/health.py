"""The health of the registry, for `luc doctor` and error messages."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from ssl import Purpose
from urllib.parse import urlsplit

import msgspec

from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster, EtcdStatus
from lucos.actors.real.etcd.member import QUOTA_BYTES
from lucos.cluster.disk_service import certificates
from lucos.cluster.etcd.defragmentation import NEARLY_FULL
from lucos.cluster.etcd.member import keeps
from lucos.cluster.etcd.state_file import known
from lucos.cluster.etcd.survey import survey
from lucos.cluster.member_plan import Seat, hosts_counted, majority, seats_wanted
from lucos.common.errors import LucError
from lucos.control.agent import RegistryProbe
from lucos.control.config import AgentConfig
from lucos.networks.encryption import RELAY_TAG
from lucos.overlay import Member

MIB = 2**20


class Problem(msgspec.Struct, frozen=True):
    """A fault, and the command that repairs it ("" if waiting is enough)."""

    text: str
    command: str = ""


class MemberHealth(msgspec.Struct, frozen=True):
    """A member of the registry. `error` is empty if it answers. `learning`: it has no vote yet."""

    host: str
    url: str
    leads: bool = False
    learning: bool = False
    size_mib: float = 0.0
    used_mib: float = 0.0
    version: str = ""
    error: str = ""


class Health(msgspec.Struct, frozen=True):
    """The registry's health. `kind` is "sqlite", "etcd" (external) or "managed".

    `works`: writes are possible. `survives`: a sentence on the tolerated host failures.
    """

    kind: str
    works: bool
    survives: str = ""
    members: tuple[MemberHealth, ...] = ()
    problems: tuple[Problem, ...] = ()


def probe(config: AgentConfig, timeout_s: float) -> RegistryProbe:
    found = health(config, timeout_s)
    unreachable = [member.host for member in found.members if member.error and not member.version]
    return RegistryProbe(found.works, len(found.members), unreachable)


def health(config: AgentConfig, timeout_s: float = 3.0) -> Health:
    """Ask each member; blocks for `timeout_s` at most and never raises."""
    kind = "managed" if config.registry.managed else "etcd" if config.registry.etcd else "sqlite"
    if kind == "sqlite":
        return _health_of_file(Path(config.registry.path))
    try:
        urls = {_host(url): url for url in config.registry.etcd}
        if kind == "managed":
            urls = known(config).members
        secure = any(url.startswith("https:") for url in urls.values())
        tls = certificates(config).context(Purpose.SERVER_AUTH) if secure else None
    except LucError as error:
        return Health(kind, False, problems=(Problem(error.message, error.hint),))
    cluster = EtcdCluster(list(urls.values()), tls, timeout_s)

    def ask(host: str) -> MemberHealth:
        try:
            return _member(host, urls[host], cluster.status(urls[host]))
        except EtcdFailed as error:
            return MemberHealth(host, urls[host], error=str(error))

    with ThreadPoolExecutor(len(urls)) as threads:
        found = list(threads.map(ask, sorted(urls)))
    if config.agent.witness:
        return judge(kind, found, witness=config.agent.node)
    return judge(kind, found, config.agent.node if kind == "managed" and keeps(config) else "")


def judge(kind: str, members: Sequence[MemberHealth], copy: str = "", witness: str = "") -> Health:
    """Assess the members' answers. `copy` names a further host that has the records, if any."""
    voters = [member for member in members if not member.learning]
    lost = [member for member in voters if member.error]
    works = len(voters) - len(lost) >= majority(len(voters))
    # Without a quorum no member has a leader. With one, a member that has none is cut off from its peers.
    silent = [member for member in lost if works or not member.version]
    problems = [_loss(kind, member, works) for member in silent]
    for member in members:
        if member.used_mib * MIB > NEARLY_FULL * QUOTA_BYTES:
            text = (
                f"{member.host} has {member.used_mib:.0f} MiB of records; the limit is "
                f"{QUOTA_BYTES / MIB:.0f}"
            )
            problems.append(
                Problem(text, "luc checkpoint ls shows what uses space, and luc checkpoint rm deletes it")
            )
    if not works:
        text = "the registry has no quorum, so nothing can be changed"
        left = sorted({copy, *(member.host for member in voters if member.version)} - {"", witness})
        problems.append(Problem(text, _recovery_advice(kind, left or (["another voter"] if witness else []))))
    return Health(kind, works, survival([member.host for member in voters]), tuple(members), tuple(problems))


def voters_answering(config: AgentConfig, hosts: Mapping[str, str], timeout_s: float) -> dict[str, bool]:
    """Whether each voter answers, by its host. `hosts` maps addresses to names. Blocks, and never raises.

    Empty for an external etcd, unless each voter has the address of a different host.
    """
    if config.registry.managed:
        return {one.host: not one.error for one in health(config, timeout_s).members if not one.learning}
    urls = [*config.registry.etcd]
    try:
        secure = any(url.startswith("https:") for url in urls)
        tls = certificates(config).context(Purpose.SERVER_AUTH) if secure else None
        voters = [one for one in survey(EtcdCluster(urls, tls, timeout_s), {}) if not one.member.learns]
    except (LucError, EtcdFailed):
        return {}
    found = {hosts.get(_host(one.member.peer_urls[0]), ""): one.seat.answers for one in voters}
    return found if "" not in found and len(found) == len(voters) else {}


def missing_members(config: AgentConfig, hosts: Collection[Member], timeout_s: float = 3.0) -> list[Problem]:
    """Whether a managed registry has fewer members than its `hosts` allow. Blocks, and never raises."""
    if not config.registry.managed:
        return []
    try:
        tls = certificates(config).context(Purpose.SERVER_AUTH)
        states = survey(EtcdCluster([*known(config).members.values()], tls, timeout_s), {})
    except (LucError, EtcdFailed):  # `health` says why
        return []
    return judge_seats([state.seat for state in states], possible_voters(hosts))


def possible_voters(hosts: Collection[Member]) -> int:
    """The number of hosts that could run a member; see `hosts_counted`."""
    sites = {host.node: host.site for host in hosts if host.present and RELAY_TAG not in host.tags}
    return hosts_counted(sites, sites, [host.node for host in hosts if host.witness])


def judge_seats(seats: Sequence[Seat], hosts: int) -> list[Problem]:
    """Report too few voters or copies. `hosts` is the number of hosts that could run a member."""
    voters, wanted = sum(not seat.learns for seat in seats), seats_wanted(hosts)
    fix = "hosts add members automatically; if this lasts, luc events and journalctl -u luc-registry say why"
    if voters < wanted:
        return [Problem(f"the registry has only {voters} of {wanted} voters", fix)]
    if hosts > 1 and sum(seat.answers for seat in seats) < 2:
        return [Problem("only one host has a current copy of the registry", fix)]
    return []


def survival(voters: Sequence[str]) -> str:
    """Describe for users which failures a cluster with these voters survives."""
    names = _and(sorted(voters))
    if len(voters) == 1:
        rest = "but nothing can be changed, and leased VMs freeze."
        return f"{names} is the registry's only voter: while it is down, VMs on other hosts run, {rest}"
    spare = len(voters) - majority(len(voters))
    if not spare:
        return f"{names} are the registry's voters: nothing can be changed while one of them is down."
    return f"{names} are the registry's voters: {'one' if spare == 1 else 'two'} of them may be down."


def _recovery_advice(kind: str, left: Sequence[str]) -> str:
    """The advice for a registry that has lost quorum."""
    if kind == "etcd":
        return "start a majority of the voters"
    last = (
        f"luc cluster recover on {' or '.join(left)}"
        if left
        else "luc cluster leave --force, then luc cluster create"
    )
    return f"start the voters, or repair the network to them; only if they are permanently lost: {last}"


def _loss(kind: str, member: MemberHealth, works: bool) -> Problem:
    fault = "cannot vote" if member.version else "does not answer"
    text = f"{member.host} is a registry voter and {fault}: {member.error}"
    if kind == "etcd":
        return Problem(text, f"systemctl restart etcd on {member.host}")
    gone = f", or luc host rm {member.host} if that host is permanently lost" if works else ""
    return Problem(text, f"systemctl restart luc-registry on {member.host}{gone}")


def _member(host: str, url: str, status: EtcdStatus) -> MemberHealth:
    return MemberHealth(
        host,
        url,
        status.leads,
        status.learns,
        status.db_size / MIB,
        status.db_size_in_use / MIB,
        status.version,
        "" if status.leader else "it has no leader, as it does not reach a quorum",
    )


def _health_of_file(path: Path) -> Health:
    survives = f"The registry is the file {path}: hosts of other machines cannot use it."
    missing = (Problem(f"there is no {path}", "luc agent makes it"),)
    return Health("sqlite", path.exists(), survives, problems=() if path.exists() else missing)


def _host(url: str) -> str:
    return urlsplit(url).hostname or url


def _and(names: Sequence[str]) -> str:
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)
