"""Builds a new registry beside this host's member, which keeps its data until the new one is whole.

1. The file `etcd.staged` gets the new registry's id, and the options of the former member.
2. The new registry starts hidden, in a data folder of its own, and the caller fills it.
3. Its id in the state file commits the change.
4. `settle` completes a committed change, and undoes any other. After a crash, the agent calls it.
"""

from __future__ import annotations

import fcntl
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from lucos.cluster.etcd import identity, member
from lucos.cluster.etcd.state_file import KnownRegistry, known, remember, state_file
from lucos.common.atomic_files import write_durably
from lucos.control.config import AgentConfig
from lucos.model.ready import ready

# The records for the new registry, from a site split or an interrupted recovery of release 0.4.0.
SAVED = "registry.saved"


@ready
class _Stage(msgspec.Struct, frozen=True):
    id: str
    former_options: str


def is_unsettled(config: AgentConfig) -> bool:
    return _file(config).exists()


@contextmanager
def staged(config: AgentConfig) -> Iterator[str]:
    """Yield the new registry's id. An exception brings the former member back."""
    here, me = member.service(config), config.agent
    with _locked(config):
        former = here.environment.read_text() if member.keeps(config) else ""
        stage = _Stage(identity.new_identity(time.time()).id, former)
        write_durably(_file(config), msgspec.json.encode(stage), 0o600)
        try:
            member.begin_hidden(config, stage.id)
            yield stage.id
            remember(config, KnownRegistry(stage.id, {me.node: member.client_url(me.listen)}))
        finally:
            _settle(config)


def settle(config: AgentConfig) -> bool:
    """Returns whether it has completed a change; blocks."""
    with _locked(config):
        return is_unsettled(config) and _settle(config)


def _settle(config: AgentConfig) -> bool:
    here, stage = member.service(config), msgspec.json.decode(_file(config).read_bytes(), type=_Stage)
    is_committed = state_file(config).exists() and known(config).id == stage.id
    if is_committed:
        member.relocate(config)
        _file(config).with_name(SAVED).unlink(missing_ok=True)
        for folder in set(here.data.iterdir()) - {here.data / stage.id}:
            shutil.rmtree(folder, ignore_errors=True)
    else:
        here.stop()
        if stage.former_options:
            write_durably(here.environment, stage.former_options.encode())
            here.start()
        else:
            here.environment.unlink(missing_ok=True)
        shutil.rmtree(here.data / stage.id, ignore_errors=True)
    _file(config).unlink()
    return is_committed


def _file(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / "etcd.staged"


@contextmanager
def _locked(config: AgentConfig) -> Iterator[None]:
    with _file(config).with_name("etcd.staged.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
