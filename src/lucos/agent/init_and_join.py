"""The steps of `luc cluster create` and `luc cluster join`. A repeated command continues where it stopped."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.errors import read_ending
from lucos.cluster import etcd
from lucos.cluster.authorities import read_authorities
from lucos.cluster.disk_service import hypervisor_settings
from lucos.cluster.etcd.health import health, missing_members, possible_voters
from lucos.cluster.join import host_detection, setup, systemd
from lucos.cluster.join.client import meet, read_place
from lucos.cluster.join.setup import SetupOptions
from lucos.cluster.join.token import read_token
from lucos.cluster.member_plan import seats_wanted
from lucos.common.errors import LucError, Refused
from lucos.common.plain import listed
from lucos.common.retries import Attempts
from lucos.control.config import AgentConfig
from lucos.control.federation.directory import check_name
from lucos.model import Event
from lucos.overlay.members import WITNESS_TAG, Member
from lucos.sites import admission

SETTLE_S = 60.0

Echo = Callable[[str], None]


def begin(directory: Path, options: SetupOptions, say: Echo) -> AgentConfig:
    """Create a cluster with this host and start its services. An existing member stays in its cluster."""
    host_detection.check_root("luc cluster create")
    config = setup.member_config(directory)
    if config is None:
        host_detection.check_programs(options.hypervisor_settings)
        config = setup.found(directory, setup.complete(options, say))
        say(f"{config.agent.node} is the first host of a new cluster, at {config.agent.listen}")
    else:
        setup.refuse_other_options(config, options)
        say(f"this host is a member already: {config.agent.node} at {config.agent.listen}")
        share(directory, say)
    _start(config)
    return config


def share(directory: Path, say: Echo) -> None:
    """Make the registry and images of a host that was set up by hand available to other hosts.

    Restarts the agent. Does nothing if they are shared already, or if this host is in no cluster.
    """
    if os.geteuid() != 0:  # the agent's socket will refuse this user
        return
    config = setup.member_config(directory)
    if config is None or config.registry.managed or config.registry.etcd:
        return
    host_detection.check_programs(hypervisor_settings(config))
    say("the registry of this host was a file; it becomes one that other hosts can use")
    if systemd.systemd_runs():
        systemd.install()
        systemd.stop_agent()
    setup.rewrite(directory, etcd.grow(config))
    if systemd.systemd_runs():
        _start(config)


def join(directory: Path, options: SetupOptions, address: str, token: str, say: Echo) -> AgentConfig:
    """Join the cluster of the agent at `address`, and start this host's services."""
    place, read = read_place(address), read_token(token)
    host_detection.check_root("luc cluster join")
    if config := setup.member_config(directory):
        _refuse_removed(config)
    if options.witness:
        setup.check_witness(directory, options)
    if config is None:
        host_detection.check_programs(options.hypervisor_settings)
        config = setup.enter(directory, options, place, read)
        role = "witness" if options.witness else "member"
        say(f"{config.agent.node} is a {role} now, at {config.agent.listen}")
    else:
        setup.refuse_other(config, read)
        setup.refuse_other_options(config, options)
        say(f"this host is a member already: {config.agent.node} at {config.agent.listen}")
        if setup.needs_certificate(config):
            setup.enter_again(config, place, read)
            say("it has a new certificate now")
    _start(config)
    return config


def begin_site(
    directory: Path, options: SetupOptions, address: str, token: str, say: Echo, tags: tuple[str, ...] = ()
) -> AgentConfig:
    """Create and start the cluster of a new autonomous site. The operation `SiteJoin` completes the join."""
    place, read = read_place(address), read_token(token)
    check_name(options.site)
    host_detection.check_root("luc cluster join")
    if config := setup.member_config(directory):
        _refuse_removed(config)
        me = config.agent
        if me.site != options.site or read_authorities(config.security.ca).has_or_had(read.authority):
            raise Refused(
                f"{me.node} is a member already, and cannot become the autonomous site {options.site}",
                hint="luc host drain and luc cluster leave take it out; then join again",
            )
        return begin(directory, options, say)
    for path in (directory / name for name in ("ca.pem", "ca.key", "keyring")):
        if path.exists():
            raise Refused(f"{path} exists, and an autonomous site needs new keys", hint="move it away")
    host_detection.check_programs(options.hypervisor_settings)
    welcome = admission.send(place, read, admission.Proposal(options.site))  # before this host changes
    if missing := sorted({*tags} - {*welcome.tags}):
        invite = f"luc cluster invite --site {options.site} --autonomous --tag {' --tag '.join(tags)}"
        why = f"the invitation lacks the tag {listed(missing)}, and a site cannot tag itself"
        raise Refused(why, hint=f"on the inviting host: {invite}")
    options = replace(options, listen=options.listen or meet(place, read)[1])
    config = setup.found(directory, setup.complete(options))
    say(f"{config.agent.node} is the first host of {options.site}, at {config.agent.listen}")
    _start(config)
    return config


def await_peers(config: AgentConfig, say: Echo) -> None:
    """Wait, for at most `SETTLE_S`, until hosts know each other and the registry has all its members."""
    for attempt in Attempts(0.5, SETTLE_S):
        with suppress(LucError):
            if _has_settled(config):
                return
        if not attempt:
            say("waiting for the other hosts")


def _has_settled(config: AgentConfig) -> bool:
    warnings: list[Event] = []
    rows = Client(config.agent.socket).call(requests.Nodes(), on_event=warnings.append)
    alive = [row for row in rows if row.status == "alive"]
    if len(rows) > 1 and (warnings or len(alive) < 2 or any(row.status == "suspect" for row in rows)):
        return False
    if len(rows) < 2 or not config.registry.managed:
        return True
    hosts = [
        Member(row.name, row.address, 0, 0, row.site, tags={WITNESS_TAG: "1"} if row.witness else {})
        for row in alive
        if ip_address(row.address) not in setup.TUNNEL_RANGE
    ]
    state = health(config)
    has_voters = len(state.members) >= seats_wanted(possible_voters(hosts))
    return has_voters and not (state.problems or missing_members(config, hosts))


def _refuse_removed(config: AgentConfig) -> None:
    """Raise `Refused` if the agent's exit record says that this host was removed from its cluster."""
    ending = read_ending(config.agent.socket)
    if ending and ending.removed:
        raise Refused(ending.message, hint=ending.hint)


def _start(config: AgentConfig) -> None:
    """Start a member's services, unless they run already."""
    systemd.install()
    if config.registry.managed:
        with suppress(Refused):  # the registry runs on other hosts
            etcd.begin(config)
    systemd.start(Path(config.agent.socket))
