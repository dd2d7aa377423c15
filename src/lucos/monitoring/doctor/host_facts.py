"""Collects the facts that a host reports when two hosts check each other."""

from __future__ import annotations

import re
import time
from contextlib import closing, suppress
from pathlib import Path
from xml.etree import ElementTree

import lucos
from lucos.actors.boot import boot_id
from lucos.cluster.etcd import known
from lucos.common.errors import LucError
from lucos.control.config import AgentConfig
from lucos.control.queries.examination import About
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.settings import LIBVIRT_DRIVER
from lucos.monitoring.doctor.checks.policy import policy_of


def about_this_host(config: AgentConfig) -> About:
    runs_vms = not config.agent.witness
    text = Path("/proc/cpuinfo").read_text() if runs_vms else ""
    # Query libvirt before reading the clock. Only libvirt refuses to migrate between equal SMBIOS UUIDs.
    board = _board(config.hypervisor.uri) if runs_vms and config.hypervisor.driver == LIBVIRT_DRIVER else ""
    return About(
        lucos.__version__,
        time.time(),
        _first(r"vendor_id\s*: (.*)", text),
        _first(r"model name\s*: (.*)", text),
        _registry(config),
        board,
        policy_of(config.scheduler),
    )


def _board(uri: str) -> str:
    with suppress(LucError):
        module = libvirt()
        with suppress(module.libvirtError), closing(module.open(uri)) as connection:
            return ElementTree.fromstring(connection.getCapabilities()).findtext("host/uuid", "")
    return ""


def _first(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    return found[1].strip() if found else ""


def _registry(config: AgentConfig) -> str:
    if config.registry.etcd:
        return ""
    try:
        if config.registry.managed:
            return known(config).id
        file = Path(config.registry.path).stat()
    except (OSError, LucError):
        return ""
    # Identify the SQLite file: agents share it only on the same machine.
    return f"{boot_id()} {file.st_dev} {file.st_ino}"
