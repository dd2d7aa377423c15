"""`luc doctor --bundle`, with secrets planted in everything that it reads."""

from __future__ import annotations

import json
import re
import tarfile
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from lucos.api.answers import Finding, Status
from lucos.cli import support_bundle
from lucos.cluster import pki
from lucos.common.errors import Unreachable
from lucos.control.config import AgentConfig, Identity, Images, dump_config
from lucos.model import Event
from lucos.registry.table import Secret

PLANTED = {
    Secret.BACKUP_TARGETS: ["AKIAQ7ZXW3EXAMPLE0", "s3://AKIAQ7:wJalrXUtn@bucket/x", "QX7K-ZZ4M-9WQP-T2VV"],
    Secret.ALERT_RECEIVERS: ["https://hooks.example/services/T0Q/open-the-door", "/T0Q/Bx81k", "Tr0ub4dor&3"],
    Secret.OIDC_CLIENT: ["Xy8Q~kzq.Lw_0", "Bearer open-the-door"],
    Secret.LOGINS: [
        f"luc_{'5f' * 16}_{'c3' * 20}",
        "$argon2id$v=19$c2FsdHk$aGFzaHk",
        "JBSWY3DPEHPK3PXP",
        "804617",
    ],
    Secret.BMCS: ["QWXZKVBNPL", "Basic bHVjOmNhbHZpbg=="],
    Secret.GUESTS: ["#cloud-config\npassword: open-the-door", "bad line 'open-the-door'", "root:Zürich2031"],
}


@pytest.mark.slow
@pytest.mark.parametrize("agent_answers", [True, False])
def test_no_secret_gets_into_the_archive(luc, agent, tmp_path, monkeypatch, agent_answers):
    assert PLANTED.keys() == {*Secret}
    keys = (
        pki.create_authority(tmp_path)[1].read_text() + pki.create_keyring(tmp_path / "keyring").read_text()
    )
    secrets = [*(each for kind in PLANTED.values() for each in kind), *re.findall(r"\S{40,}", keys)]
    texts = [f"h1 cannot reach 192.0.2.9:7410: Connection refused {secret}" for secret in secrets]
    findings = [Finding("h1", "alerts", Status.WARNING, text, text) for text in texts]
    agent.events = [Event(1.0, "h1", "warning", "h1", text, {"line": "open-the-door"}) for text in texts]
    vms = [replace(agent.answers["ps"][0], trouble=text, workload="open-the-door") for text in texts]
    agent.answers |= {"doctor": findings, "ps": vms, "ping": {"node": "h1", "version": "1"}}
    failing = ["releases", "exposure", *(() if agent_answers else agent.answers)]
    agent.answers |= dict.fromkeys(failing, Unreachable(texts[0]))
    me = Identity("h1", "192.0.2.1", state_dir=str(tmp_path), socket=str(agent.path))
    config = dump_config(AgentConfig(me, images=Images(stores=(secrets[1],))))
    (tmp_path / "agent.toml").write_text(f"# open-the-door\n{config}")
    (tmp_path / "events.jsonl").write_bytes(b"\n".join(map(msgspec.json.encode, agent.events)))
    messages = [*texts, *(json.dumps({"traceback": text, "extra": "open-the-door"}) for text in texts)]
    journal = "\n".join(json.dumps({"MESSAGE": each, "__REALTIME_TIMESTAMP": "1"}) for each in messages)
    outputs = {"ip": "[]", "journalctl": journal}
    monkeypatch.setattr(
        support_bundle, "run_program", lambda it, *_, **__: SimpleNamespace(stdout=outputs[it])
    )
    monkeypatch.setattr("lucos.monitoring.doctor.examine_host", lambda _: findings)
    monkeypatch.chdir(tmp_path)

    assert luc("doctor", "--bundle", "--config", "agent.toml").code == 0

    (path,) = tmp_path.glob("luc-support-*.tar.gz")
    assert path.stat().st_mode & 0o077 == 0
    with tarfile.open(path) as archive:
        parts = {it.name.split("/")[1]: str(json.load(archive.extractfile(it))) for it in archive}
    for name, text in parts.items():
        assert not [each for each in (*secrets, "open-the-door", "wJalrXUtn") if each in text], name
    for name in ("doctor", "luc-agent", "local-events", "missing", *("events", "vms") * agent_answers):
        assert "h1 cannot reach 192.0.2.9:7410: Connection refused" in parts[f"{name}.json"]
    assert "192.0.2.1" in parts["configuration.json"]
