"""The agent's configuration: what is written is read back, each mistake is told with its file and field."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from lucos.common.errors import InputError
from lucos.control.config import (
    AgentConfig,
    Host,
    HypervisorConfig,
    Identity,
    RegistryConfig,
    dump_config,
    load_config,
)
from lucos.resources.load.prediction import PredictionSettings
from lucos.resources.load.violations import MonitorSettings
from lucos.resources.repair_problem import RepairPolicy
from lucos.resources.schedulers.dvms import DvmsSettings
from lucos.resources.schedulers.strategies import STRATEGIES, SchedulerSettings

CONFIG = AgentConfig(
    agent=Identity(node="h1", listen="10.77.1.1", site="s 1", seeds=("10.77.1.2:7411", "10.77.2.3:7411")),
    host=Host(cpus=0.5, memory_mib=1024),
    hypervisor=HypervisorConfig(accel="tcg", bandwidth_mibps=32.5),
    registry=RegistryConfig(etcd=("https://h1:2379", "http://[fe80::1]:2379")),
)
OTHER = msgspec.structs.replace(
    CONFIG,
    monitor=MonitorSettings(underload=0.2, prediction=PredictionSettings(kind="average", span_s=60.0)),
    scheduler=SchedulerSettings("dvms", dvms=DvmsSettings(variant="locality", repair=RepairPolicy(0.9))),
)


@pytest.mark.parametrize("config", [CONFIG, OTHER], ids=["plain", "nested"])
def test_what_is_written_is_read_back(tmp_path: Path, config: AgentConfig) -> None:
    path = tmp_path / "agent.toml"
    path.write_text(dump_config(config))
    assert load_config(path) == config


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_one_line_chooses_the_scheduler(tmp_path: Path, strategy: str) -> None:
    path = tmp_path / "agent.toml"
    path.write_text(f"{dump_config(CONFIG)}\n[scheduler]\nstrategy = '{strategy}'\n")
    assert load_config(path).scheduler.strategy == strategy


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "the file lacks agent"),
        ("[agent]\nnode = 'h1'\n", ":1:2: [agent] lacks listen"),
        ("[agent]\nnode = 'h1'\nlisten = 7\n", ":3:1: agent.listen: must be a text, not 7"),
        (
            "[agent]\nnode = 'h1'\nlisten = 'x'\nlissen = 'y'\n",
            ":4:1: [agent] has no field lissen; did you mean listen?",
        ),
        (
            "[agent]\nnode = 'h1'\nlisten = 'x'\n[host]\nreserve_mib = -1\n",
            ":5:1: host.reserve_mib: must be a number >= 0",
        ),
        (
            "[agent]\nnode = 'h1'\nlisten = 'x'\n[hypervisor]\naccel = 'xen'\n",
            ":5:1: hypervisor.accel: must be auto, kvm or tcg",
        ),
        ("[agent]\nnode = 'h1'\nlisten = 'x'\n[registry]\netcd = ['h1:2379']\n", "not like https://h1:2379"),
        ("[agent]\nnode = 'h1'\nlisten = 'x'\n[registry]\netcd = ['http://h1:99999']\n", "'http://h1:99999'"),
        ("[agent]\nnode = 'h1'\nlisten = 'x'\n[scheduler]\nstrategy = 'drs'\n", "'drs' is unknown"),
        ("[agent]\nnode = 'h1'\nlisten = 'x'\n[scheduler.dvms]\nvariant = 'star'\n", "'star' is unknown"),
        (
            "[agent]\nnode = 'h1'\nlisten = 'x'\n[monitor]\nunderlod = 1\n",
            "[monitor] has no field underlod; did you mean underload?",
        ),
        ("[agent\n", ":1:7: not valid TOML"),
    ],
)
def test_mistakes_are_told_with_their_place(tmp_path: Path, text: str, told: str) -> None:
    path = tmp_path / "agent.toml"
    path.write_text(text)
    with pytest.raises(InputError) as caught:
        load_config(path)
    assert str(path) in caught.value.message
    assert told in caught.value.message


def test_an_absent_file_is_told(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="no such configuration file"):
        load_config(tmp_path / "agent.toml")
