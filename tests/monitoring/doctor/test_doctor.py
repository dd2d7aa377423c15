"""`luc doctor` on one host: what it finds wrong, and the command it names."""

from __future__ import annotations

import datetime
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Event

import msgspec
import pytest

from lucos.api.answers import Finding, Status
from lucos.api.errors import write_ending
from lucos.cluster.etcd import Health, Problem
from lucos.cluster.join.revocation import Removed
from lucos.cluster.pki import create_authority, create_keyring, issue_certificate
from lucos.control.config import (
    AgentConfig,
    HypervisorConfig,
    Identity,
    RegistryConfig,
    Security,
    dump_config,
)
from lucos.hypervisors.common.kvm_checks import check_kvm, judge_kvm
from lucos.hypervisors.common.kvm_probe import Verdict
from lucos.hypervisors.libvirt import driver
from lucos.monitoring.doctor import examine_host, host
from lucos.monitoring.doctor.checks import machine, services
from lucos.monitoring.doctor.checks.certificates import CertificateInfo, judge_certificates
from lucos.monitoring.doctor.findings import ok, run_checks


@pytest.fixture
def config(tmp_path: Path) -> AgentConfig:
    """A host that was set up, and where nothing runs yet."""
    create_authority(tmp_path)
    certificate, key = issue_certificate(tmp_path, "h1", ["127.0.0.1"])
    return AgentConfig(
        Identity(
            "h1", "127.0.0.1", state_dir=str(tmp_path / "state"), socket=str(tmp_path / "run" / "agent.sock")
        ),
        Security(
            str(tmp_path / "ca.pem"),
            str(certificate),
            str(key),
            str(create_keyring(tmp_path / "keyring")),
        ),
        hypervisor=HypervisorConfig(f"qemu+unix:///system?socket={tmp_path}/libvirt.sock"),
        registry=RegistryConfig(str(tmp_path / "registry.db")),
    )


def _examined(config: AgentConfig, folder: Path) -> dict[str, Finding]:
    file = folder / "agent.toml"
    file.write_text(dump_config(config))
    findings = examine_host(file)
    assert {finding.node for finding in findings} == {config.agent.node}
    assert all(finding.fix for finding in findings if finding.status is not Status.OK)
    return {finding.check: finding for finding in findings}


def test_a_removed_host_is_told_to_join_again_and_nothing_else_of_its_old_luc(
    config: AgentConfig, tmp_path: Path
) -> None:
    write_ending(
        config.agent.socket,
        Removed("h1 was removed from its cluster", hint="luc cluster leave, then luc cluster join"),
    )
    found = _examined(config, tmp_path)
    assert found["agent"].fix == "luc cluster leave, then luc cluster join"
    assert "registry" not in found


def test_a_host_where_nothing_runs_is_told_what_to_start(config: AgentConfig, tmp_path: Path) -> None:
    found = _examined(config, tmp_path)
    assert {name for name, finding in found.items() if finding.status is Status.ERROR} >= {
        "agent",
        "disk service",
        "libvirt",
    }
    assert "luc-agent" in found["agent"].fix or "luc agent --config" in found["agent"].fix
    assert found["certificates"].status is Status.OK


def test_a_host_that_got_another_address_or_name_is_told_so(config: AgentConfig, tmp_path: Path) -> None:
    moved = msgspec.structs.replace(config.agent, node="h2", listen="192.0.2.7")
    found = _examined(msgspec.structs.replace(config, agent=moved), tmp_path)
    assert "does not have its address 192.0.2.7" in found["configuration"].text
    assert "luc host readdress ADDRESS" in found["configuration"].fix
    assert "is for h1, 127.0.0.1, not for h2" in found["certificates"].text


def test_files_that_are_gone_or_broken_are_named(config: AgentConfig, tmp_path: Path) -> None:
    Path(config.security.key).unlink()
    assert config.security.key in _examined(config, tmp_path)["certificates"].text
    Path(config.security.certificate).write_text("nonsense")
    assert "is not a certificate" in _examined(config, tmp_path)["certificates"].text
    (tmp_path / "agent.toml").write_text("[agent]\nnode = 7\n")
    findings = examine_host(tmp_path / "agent.toml")
    assert findings[0].status is Status.ERROR
    assert "agent.node" in findings[0].text


def test_a_machine_in_no_cluster_is_told_how_to_begin(
    config: AgentConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "HypervisorConfig", lambda: config.hypervisor)
    findings = examine_host(tmp_path / "none.toml")
    assert findings[0].status is Status.WARNING
    assert "luc cluster create" in findings[0].fix
    assert {"libvirt", "qemu", "kvm", "disk"} <= {finding.check for finding in findings}


@pytest.fixture
def squatter() -> Iterator[int]:
    """The port of a program that is none of ours."""
    script = (
        "import socket; s = socket.create_server(('127.0.0.1', 0)); "
        "print(s.getsockname()[1], flush=True); s.accept()"
    )
    with subprocess.Popen(
        ["squatter", "-S", "-c", script], executable=sys.executable, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        yield port
        socket.create_connection(("127.0.0.1", port)).close()


def test_a_program_that_has_our_port_is_named(config: AgentConfig, tmp_path: Path, squatter: int) -> None:
    taken = msgspec.structs.replace(config.agent, transport_port=squatter)
    found = _examined(msgspec.structs.replace(config, agent=taken), tmp_path)["ports"]
    assert found.text == f"squatter has port {squatter}/tcp, which LUC OS needs"
    assert f":{squatter}" in found.fix


def test_our_own_programs_and_the_kernel_may_have_our_ports() -> None:
    taken = [
        machine.Listener("tcp", 7410, "/opt/luc/bin/python /usr/bin/luc agent --config /etc/luc/agent.toml"),
        machine.Listener("tcp", 7412, "python3 -m lucos.images.serving.service {}"),
        machine.Listener("tcp", 7414, "/usr/bin/etcd"),
        machine.Listener("udp", 4789, ""),
        machine.Listener("tcp", 22, "sshd"),
    ]
    needed = [("tcp", 7410), ("tcp", 7412), ("tcp", 7414), ("udp", 4789)]
    assert machine.judge_ports(taken, needed)[0].status is Status.OK


@pytest.mark.parametrize(
    ("said", "codename", "status", "fix"),
    [
        ("QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg)", "bookworm", Status.ERROR, "bookworm-backports"),
        ("QEMU emulator version 7.2.0", "jammy", Status.ERROR, "apt install qemu-system-x86"),
        ("QEMU emulator version 10.0.2 (Debian 1:10.0.2)", "trixie", Status.OK, ""),
        ("Segmentation fault", "trixie", Status.WARNING, "--version"),
    ],
)
def test_an_old_qemu_is_refused(said: str, codename: str, status: Status, fix: str) -> None:
    (found,) = driver.judge_qemu(said, codename, "")
    assert found.status is status
    assert fix in found.fix


@pytest.mark.parametrize(
    "sources",
    [
        "# deb http://old/debian x main\ndeb [arch=amd64] http://mirror.example/debian/ bookworm main",
        "Types: deb\nURIs: http://mirror.example/debian\nSuites: bookworm\nComponents: main\n",
    ],
)
def test_newer_packages_come_from_the_mirror_in_use(sources: str) -> None:
    assert "'deb http://mirror.example/debian bookworm-backports main'" in driver.backports(sources)


@pytest.mark.parametrize(
    ("reason", "device", "flags", "text", "fix"),
    [
        ("KVM: Permission denied", True, {"vmx"}, "Permission denied", "usermod -aG kvm"),
        ("KVM does not work here", True, {"vmx"}, "does not work", "dmesg"),
        ("no /dev/kvm", False, {"vmx"}, "module", "modprobe kvm_intel"),
        ("no /dev/kvm", False, {"svm"}, "module", "modprobe kvm_amd"),
        ("no /dev/kvm", False, {"hypervisor"}, "itself a VM", "nested"),
        ("no /dev/kvm", False, set(), "offers no", "firmware"),
    ],
)
def test_why_guests_are_emulated(reason: str, device: bool, flags: set[str], text: str, fix: str) -> None:
    (found,) = judge_kvm(Verdict("tcg", reason), device, flags)
    assert found.status is Status.WARNING
    assert text in found.text
    assert fix in found.fix


def test_a_clock_that_nothing_sets() -> None:
    assert machine.judge_clock(False, chrony=True)[0].fix == "systemctl enable --now chrony"


def test_certificates_that_age() -> None:
    now = datetime.datetime(2026, 6, 1, tzinfo=datetime.UTC)

    def judged(begins_days: int, ends_days: int, signed: bool = True) -> Finding:
        begins, ends = (now + datetime.timedelta(days) for days in (begins_days, ends_days))
        return judge_certificates(
            Identity("h1", "192.0.2.1"), CertificateInfo(("h1",), begins, ends, signed), now
        )[0]

    assert judged(-9, 900).status is Status.OK
    assert (judged(-9, 20).status, judged(-9, 20).text) == (Status.WARNING, "expires in 20 days")
    assert "expired on 2026-05-31" in judged(-9, -1).text
    assert "the clock is wrong" in judged(1, 900).text
    assert "did not sign" in judged(-9, 900, signed=False).text


def test_a_registry_that_works_or_not() -> None:
    judge, trouble = (
        services.judge_registry,
        (Problem("h2 does not answer", "systemctl restart luc-registry"),),
    )
    assert judge(Health("managed", True, "one of them may be down"))[0].status is Status.OK
    assert judge(Health("managed", True, problems=trouble))[0].status is Status.WARNING
    assert judge(Health("managed", False, problems=trouble))[0].status is Status.ERROR


def test_a_check_that_hangs_or_fails_holds_nobody_up() -> None:
    never = Event()

    def hangs() -> list[Finding]:
        never.wait()
        return []

    def fails() -> list[Finding]:
        raise RuntimeError("what a day")

    try:
        found = run_checks("h1", {"slow": hangs, "broken": fails, "good": lambda: [ok("fine")]}, 0.5)
    finally:
        never.set()
    assert [finding.check for finding in found] == ["slow", "broken", "good"]
    assert "no answer within 0.5 s" in found[0].text
    assert "what a day" in found[1].text
    assert found[2].status is Status.OK


def test_kvm_is_tested_also_if_the_configuration_demands_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.hypervisors.common.kvm_probe.KVM_DEVICE", tmp_path / "kvm")
    (demanded,), (emulated,) = (check_kvm(accel, tmp_path) for accel in ("kvm", "tcg"))
    assert (demanded.status, emulated.status) == (Status.ERROR, Status.OK)
