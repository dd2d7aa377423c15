"""luc doctor tries the rules and devices that a start needs, with the real nftables and kernel."""

from __future__ import annotations

import os
import re

import pytest

from lucos.api.answers import Status
from lucos.hostnet import links
from lucos.hostnet.firewall import host_rules
from lucos.monitoring.doctor.checks import dry_runs

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces")


def test_this_machine_takes_all_rules_and_devices() -> None:
    assert [found.status for found in (*dry_runs.check_rules(), *dry_runs.check_devices())] == [Status.OK] * 2


def test_the_trial_has_every_table() -> None:
    text = "".join(links.tables_of(dry_runs.SAMPLE, (), (), host_rules.NOTHING))
    assert set(re.findall(r"delete table (\w+ \w+)", text)) <= set(re.findall(r"table (\w+ \w+) {", text))


def test_a_keyword_as_the_name_of_a_chain_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_rules, "_INPUT", host_rules._INPUT.replace("chain members", "chain counter"))
    (found,) = dry_runs.check_rules()
    assert found.status is Status.ERROR
    assert "syntax error" in found.text


def test_a_device_that_the_kernel_refuses_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "VXLAN_PORT", "none")
    (found,) = dry_runs.check_devices()
    assert found.status is Status.ERROR
