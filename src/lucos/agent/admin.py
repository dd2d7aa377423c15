"""Host administration that bypasses the local API: run the agent, set up, upgrade, repair, leave the cluster.

This is the only module of `lucos.agent` that the CLI may import; the rest goes through `lucos.api`. Each
function imports what it needs, so `luc` starts quickly, and `luc --help` works without Linux.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from lucos.common.errors import LucError
from lucos.registry.table import Secret

if TYPE_CHECKING:
    from lucos.api.answers import Finding
    from lucos.api.backups import BackupRow, TargetAccess
    from lucos.storage.image_operations import ImageOperations

Echo = Callable[[str], None]


class HostOptions(TypedDict):
    """The options of `luc cluster create` and `luc cluster join`. Empty values are detected."""

    node: str
    listen: str
    site: str
    migration_address: str
    storage_address: str
    lans: tuple[str, ...]
    driver: str
    program: str


def run_agent(config: Path) -> None:
    """Run the agent until SIGTERM or ctrl-C."""
    from lucos.agent.main import run
    from lucos.control.config import load_config

    run(load_config(config))


def agent_socket(config: Path) -> str:
    """The socket that a configuration names; "" if it cannot be read."""
    from lucos.control.config import load_config

    try:
        return load_config(config).agent.socket
    except (LucError, OSError):
        return ""


def images_socket(config: Path) -> str:
    """Like `agent_socket`, but also "" if the agent may lack this process's access to the image store."""
    from lucos.control.config import load_config

    if socket := agent_socket(config):
        settings = load_config(config)
        if not all(url.startswith("luc:") for url in settings.images.stores):  # avoids slow imports
            from lucos.cluster.disk_service import needs_own_credentials, temporary_store

            if temporary_store(settings) or needs_own_credentials(settings):
                return ""
    return socket


def state_dir(config: Path) -> Path:
    from lucos.control.config import load_config

    return Path(load_config(config).agent.state_dir)


def open_images(config: Path, user: str) -> ImageOperations:
    """Open the cluster's image store in this process. The caller closes it."""
    from lucos.agent.image_worker import operations_of
    from lucos.control.config import load_config

    return operations_of(load_config(config), user)


def has_systemd() -> bool:
    from lucos.cluster.join import systemd

    return systemd.systemd_runs()


def write_files(directory: Path, options: HostOptions, seeds: Sequence[str], say: Echo) -> Path:
    """Write keys and configuration, and start nothing. Returns the configuration's file."""
    from lucos.cluster.join import setup

    return setup.write_files(directory, setup.complete(setup.SetupOptions(**options), say), tuple(seeds))


def init(directory: Path, options: HostOptions, say: Echo) -> str:
    """Create a cluster with this host, and start its services. Returns the agent's socket."""
    from lucos.agent import init_and_join
    from lucos.cluster.join import setup

    return init_and_join.begin(directory, setup.SetupOptions(**options), say).agent.socket


def put_authority(directory: Path, access: TargetAccess, backup: str) -> BackupRow:
    """Before `init`: install a CA for the cluster saved in a backup (default: the newest)."""
    from lucos.backups.control import cluster_backup
    from lucos.cluster.join.host_detection import check_root

    check_root("luc cluster create")
    return cluster_backup.put_authority(directory, access, backup)


def join(
    directory: Path,
    options: HostOptions,
    address: str,
    token: str,
    say: Echo,
    *,
    nat: bool = False,
    witness: bool = False,
) -> None:
    from lucos.agent import init_and_join
    from lucos.cluster.join import setup

    init_and_join.join(
        directory, setup.SetupOptions(**options, nat=nat, witness=witness), address, token, say
    )


def await_peers(config: Path, say: Echo) -> None:
    """Wait until the cluster has taken a new host in, so that checks report only real faults."""
    from lucos.agent import init_and_join
    from lucos.control.config import load_config

    if agent_socket(config):
        init_and_join.await_peers(load_config(config), say)


def init_site(
    directory: Path, options: HostOptions, address: str, token: str, say: Echo, tags: tuple[str, ...]
) -> str:
    """Start the first host of an autonomous site. Returns its agent's socket."""
    from lucos.agent import init_and_join
    from lucos.cluster.join import setup

    return init_and_join.begin_site(
        directory, setup.SetupOptions(**options), address, token, say, tags
    ).agent.socket


def share(directory: Path, say: Echo) -> None:
    """Let other hosts use the registry and the images of a host that was set up by hand."""
    from lucos.agent import init_and_join

    init_and_join.share(directory, say)


def leave(directory: Path, say: Echo, *, force: bool, images: bool) -> None:
    from lucos.cluster.join import leave as leaving

    leaving.leave(directory, say, force=force, images=images)


def readdress(
    config: Path, words: Sequence[str], migration: str | None, storage: str | None, confirm: Echo
) -> None:
    import signal

    from lucos.agent import readdress as steps
    from lucos.cluster.join.host_detection import check_root

    check_root("luc host readdress")
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the ssh connection may use the old address
    steps.readdress(config, words, migration, storage, confirm=confirm)


def set_site(config: Path, site: str, confirm: Echo) -> str:
    from lucos.agent import host_site
    from lucos.cluster.join.host_detection import check_root

    check_root("luc host set-site")
    return host_site.set_site(config, site, confirm)


def cancel_readdress(config: Path) -> str:
    from lucos.agent import readdress as steps
    from lucos.cluster.join.host_detection import check_root

    check_root("luc host readdress")
    return steps.cancel(config)


def stored_secrets() -> tuple[Secret, ...]:
    """The credentials in the registry's tables. The tables need Linux, so other clients assume all kinds."""
    if sys.platform != "linux":
        return tuple(Secret)
    from lucos.agent.tables import SECRETS

    return SECRETS


def recover_registry(config: Path, confirm: Callable[[], None], *, witness_retired: bool = False) -> None:
    """Make this host the registry's only voter. `confirm` is called before any change, and may raise."""
    import signal

    from lucos.agent.tables import TABLES
    from lucos.cluster import etcd
    from lucos.cluster.etcd.recovery import check_recovery, only_recovery
    from lucos.cluster.join import systemd
    from lucos.cluster.join.host_detection import check_root
    from lucos.control.config import load_config
    from lucos.sites.split.participant import Participant
    from lucos.sites.split.services import SplitServices

    check_root("luc cluster recover")
    settings = load_config(config)
    with only_recovery(settings), ExitStack() as stack:
        if (splitting := Participant(SplitServices(settings, TABLES))).held:
            splitting.switch.check_recovery()
        else:
            check_recovery(settings, witness_retired=witness_retired)
        confirm()
        handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # or the agent would stay stopped
        stack.callback(signal.signal, signal.SIGHUP, handler)
        managed = systemd.systemd_runs()
        if managed:
            systemd.stop_agent()
        try:
            if not splitting.held or splitting.switch.prepare_recovery():
                etcd.recover(settings, witness_retired=witness_retired, splitting=splitting.held)
        except BaseException:
            if managed:
                systemd.start_agent_soon()  # its failure must not hide this error
            raise
        if managed:
            systemd.start(Path(settings.agent.socket))


def upgrade(
    files: Sequence[Path],
    socket: str,
    say: Echo,
    reboot: bool,
    ignore: tuple[str, ...],
    timeout_s: float | None,
    only: Sequence[str] = (),
    restart_vms: bool = False,
    downtime: bool = False,
    version: str = "",
) -> str:
    """Run a rolling upgrade. This process coordinates it, because the local agent restarts."""
    from contextlib import nullcontext

    from lucos.api import requests
    from lucos.api.client import Client
    from lucos.api.login import SCHEME
    from lucos.cluster.upgrade.all_sites import upgrade_sites
    from lucos.cluster.upgrade.apt_source import fetched_package
    from lucos.cluster.upgrade.package import latest_package
    from lucos.cluster.upgrade.rollout import Rollout
    from lucos.common.errors import Refused

    client = Client(socket)
    if client.path.startswith(SCHEME):
        raise Refused("luc cluster upgrade works only on a host itself", hint="type it there as root")
    if not files:  # a stopped agent or a mistyped site fails before the download
        client.call(requests.SitesToUpgrade((*only,)))
    with nullcontext(latest_package(files)) if files else fetched_package(version, say) as package:
        rollout = Rollout(
            client, package, say, reboot, ignore, timeout_s, restart_vms=restart_vms, downtime=downtime
        )
        return upgrade_sites(rollout, only)


def examine(config: Path) -> list[Finding]:
    """Run the doctor checks that work while the local agent is down."""
    from lucos.monitoring.doctor import examine_host

    return examine_host(config)


def judge_version(running: str, installed: str) -> Finding:
    """Whether the agent runs the release that is installed."""
    from lucos.monitoring.doctor.checks.services import judge_agent

    return judge_agent(running, installed)[0]
