"""The steps of `luc cluster leave`: hand the host's duties to others, then remove its services and files."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable, Container
from pathlib import Path

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.errors import clear_ending, read_ending
from lucos.cluster import etcd
from lucos.cluster.disk_service import GUESTS, IMAGES, SHARED_IMAGES, hypervisor_settings
from lucos.cluster.join import config_files, host_detection, setup, systemd
from lucos.cluster.join.former_cluster import count_replicas, kept_disks, note_former
from lucos.cluster.key_exchange import keys_file
from lucos.common.atomic_files import write_durably
from lucos.common.errors import Refused, Unreachable
from lucos.common.plain import counted
from lucos.control.config import LAB_REGISTRY, AgentConfig
from lucos.control.event_log import progress_printer
from lucos.disks.pools.layout import POOLS, REPLICAS, in_all_pools, is_mounted
from lucos.disks.replication.roles import JOURNALS
from lucos.disks.store.upkeep import GIVEN, WHOLE
from lucos.hostnet import wireguard
from lucos.hostnet.etc_hosts import write_names
from lucos.hypervisors.adapters import find_driver
from lucos.storage.settings import FETCHED

# Marker file beside the configuration: the cluster has released this host; only local cleanup remains.
_DEPARTED = ".left"
# Its content if the cluster has confirmed that it needs no data of this host.
_HANDED_OVER = b"handed over"


def leave(directory: Path, say: Callable[[str], None], *, force: bool, images: bool) -> None:
    """Take this host out of its cluster, so that it can join another. `images` deletes its images too.

    Disks and replicas that were not handed over stay, with their base images. A removed host leaves without
    contacting the cluster. `force` is for a host whose cluster is unreachable.
    """
    host_detection.check_root("luc cluster leave")
    config = setup.member_config(directory)
    if config is None:
        config_files.erase(directory)
        say("this host is in no cluster")
        return
    if config.registry.path == LAB_REGISTRY:
        node = config.agent.node
        raise Refused(
            f"{node} is a lab host, and shares the files that it would delete with the other hosts",
            hint=f"luc host drain {node}, then luc lab kill {node} and luc host rm {node}",
        )
    departed = directory / _DEPARTED
    if not departed.exists():
        write_durably(departed, _HANDED_OVER if _depart(config, force, say) else b"")
    handed_over = not force and departed.read_bytes() == _HANDED_OVER
    if systemd.systemd_runs():
        systemd.stop()
    etcd.end(config)
    write_names({})
    if keys_file(config).exists():
        wireguard.remove_all(config.agent.listen if config.network.relay else "")
        keys_file(config).unlink()
    state_dir = Path(config.agent.state_dir)
    disks, replicas = len(kept_disks(state_dir)), 0 if handed_over else count_replicas(state_dir)
    images = images and not (disks or replicas)
    kept = {GUESTS, JOURNALS, POOLS, REPLICAS} if disks or replicas or force else set()
    if disks or not (handed_over or images):
        kept.add(FETCHED)  # this cache may have the last copy of a chunk
    if handed_over and not disks:
        _delete_replicas_in_pools(state_dir / REPLICAS)
    _clear(state_dir, images, kept)
    if disks or replicas or force:
        note_former(state_dir, setup.authority_of(config))
    if disks:
        say(
            f"{counted(disks, 'disk')} and the images stay in {state_dir}; luc disk ls finds them after "
            "luc cluster create, or when this host joins that cluster again"
        )
    if replicas:
        say(
            f"{counted(replicas, 'replica')} and the images stay on this host, as a replica may be the only "
            "copy of a disk; to start a VM from it, join that cluster again"
        )
    clear_ending(config.agent.socket)
    security = config.security
    config_files.erase(directory, Path(security.certificate).name, Path(security.key).name)
    departed.unlink()
    say(
        f"{config.agent.node} left its cluster; luc cluster join or luc cluster create makes it a "
        "member again"
    )


def _depart(config: AgentConfig, force: bool, say: Callable[[str], None]) -> bool:
    """Ask the agent to hand this host's duties to the other hosts. Returns whether they have its data."""
    me = config.agent
    ending = read_ending(me.socket)
    if not (ending and ending.removed):
        try:
            Client(me.socket).call(requests.Depart(force), on_event=progress_printer(say))
            return not (force or me.witness)
        except Unreachable as error:
            if not force:
                raise Unreachable(
                    error.message,
                    hint=(
                        "luc doctor says what is wrong, then repeat luc cluster leave; if its "
                        f"cluster is gone: luc cluster leave --force, and luc host rm {me.node} on "
                        "a host that is left"
                    ),
                ) from None
    if vms := _own_vms(config):
        raise Refused(
            f"{me.node} still runs {', '.join(vms)}, which its cluster has given up",
            hint=f"stop them, then repeat luc cluster leave: {'; '.join([*vms.values()][:3])}",
        )
    return False


def _own_vms(config: AgentConfig) -> dict[str, str]:
    settings = hypervisor_settings(config)
    return find_driver(settings.driver).running(settings)


def _delete_replicas_in_pools(root: Path) -> None:
    for replicas in in_all_pools(root)[1:]:
        if is_mounted(root, replicas.parent.name):
            shutil.rmtree(replicas, ignore_errors=True)


def _clear(state_dir: Path, images: bool, kept: Container[str]) -> None:
    """Delete the agent's saved state, which must not be carried into another cluster."""
    if not state_dir.is_dir():
        return
    shared, own = state_dir / SHARED_IMAGES, state_dir / IMAGES
    # Without a hand-over, the marker may be left from an earlier try that was interrupted.
    if (shared / GIVEN).exists() and not kept:
        _delete(shared)
    elif (shared / WHOLE).exists() and not own.exists():
        shared.rename(own)  # the cluster's last host has all images
        (own / WHOLE).unlink()
    for path in state_dir.iterdir():
        if path.name in kept or (path.name.partition(".")[0] in (IMAGES, SHARED_IMAGES) and not images):
            continue
        _delete(path)


def _delete(path: Path) -> None:
    """Of a mount point, only the content is deleted."""
    try:
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    except OSError as error:
        if error.errno != errno.EBUSY or any(path.iterdir()):
            raise
