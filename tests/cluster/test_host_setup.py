"""What luc cluster create, join and leave do on a host, with systemd and etcd answered for."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from lucos.agent import init_and_join
from lucos.api.errors import Ending, write_ending
from lucos.cluster import etcd
from lucos.cluster.disk_service import GUESTS
from lucos.cluster.etcd import KnownRegistry, known, use
from lucos.cluster.join import config_files, host_detection, leave, setup, systemd
from lucos.cluster.join.former_cluster import check_successor
from lucos.cluster.join.revocation import Removed
from lucos.cluster.join.setup import SetupOptions
from lucos.cluster.join.token import Token
from lucos.cluster.pki import create_authority
from lucos.common.errors import EnvironmentMissing, InputError, Refused, Unreachable
from lucos.control.config import AgentConfig, RegistryConfig, load_config
from lucos.disks.mirrors.base import FILE as MIRROR_STATE


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """A server with all programs, whose services only say what was asked of them."""
    asked: list[str] = []

    def note(what: str) -> Any:
        return lambda *_: asked.append(what)

    monkeypatch.setattr(host_detection.os, "geteuid", lambda: 0)
    monkeypatch.setattr(host_detection, "check_programs", lambda _: None)
    monkeypatch.setattr(systemd, "systemd_runs", lambda: True)
    for function in ("install", "start", "stop", "stop_agent"):
        monkeypatch.setattr(systemd, function, note(function))
    monkeypatch.setattr(etcd, "begin", note("begin"))
    monkeypatch.setattr(etcd, "end", note("end"))
    return asked


def options(tmp_path: Path, **chosen: Any) -> SetupOptions:
    return SetupOptions(
        **{"node": "h1", "listen": "192.0.2.1", "state_dir": str(tmp_path / "state"), **chosen}
    )


def test_init_twice_changes_nothing(tmp_path: Path, server: list[str]) -> None:
    said: list[str] = []
    init_and_join.begin(tmp_path / "luc", options(tmp_path), said.append)
    before = {path.name: path.read_bytes() for path in (tmp_path / "luc").iterdir()}
    assert set(before) == set(config_files.OURS)
    assert server == ["install", "begin", "start"]
    init_and_join.begin(tmp_path / "luc", options(tmp_path), said.append)
    assert {path.name: path.read_bytes() for path in (tmp_path / "luc").iterdir()} == before
    assert said == [
        "h1 is the first host of a new cluster, at 192.0.2.1",
        "this host is a member already: h1 at 192.0.2.1",
    ]


def test_a_member_refuses_every_option_that_it_would_ignore(tmp_path: Path, server: list[str]) -> None:
    init_and_join.begin(tmp_path / "luc", options(tmp_path), print)
    other = {
        "node": ("h9", "luc cluster leave"),
        "site": ("lyon", "luc host set-site lyon"),
        "nat": (True, "luc cluster leave"),
        "program": ("/bin/true", "luc cluster leave"),
        "listen": ("192.0.2.9", "luc host readdress 192.0.2.9"),
        "migration_address": ("192.0.2.9", "readdress --migration-address 192.0.2.9"),
        "storage_address": ("192.0.2.9", "readdress --storage-address 192.0.2.9"),
        "lans": (("office=lo",), "luc lan add office --interface lo"),
    }
    assert {*SetupOptions.__struct_fields__} - other.keys() == {"state_dir", "driver", "witness"}
    for field, (value, hint) in other.items():
        with pytest.raises(Refused) as refused:
            init_and_join.begin(tmp_path / "luc", options(tmp_path, **{field: value}), print)
        assert hint in refused.value.hint


def test_a_host_names_its_lans(tmp_path: Path, server: list[str]) -> None:
    config = init_and_join.begin(tmp_path / "luc", options(tmp_path, lans=("office=lo", "dmz=lo.20")), print)
    assert load_config(tmp_path / "luc" / "agent.toml") == config
    assert config.network.lans == {"office": "lo", "dmz": "lo.20"}
    for text, said in {"lo": "--lan office=lo", "a b=lo": "a-z", "office=nic7": "there are:"}.items():
        with pytest.raises(InputError) as refused:
            init_and_join.begin(tmp_path / "other", options(tmp_path, lans=(text,)), print)
        assert said in refused.value.hint


def test_an_interrupted_init_goes_on(
    tmp_path: Path, server: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "luc"
    moved: list[str] = []
    replace = config_files.os.replace

    def power_cut(source: Path, target: Path) -> None:
        if len(moved) == 3:
            raise KeyboardInterrupt
        moved.append(target.name)
        replace(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(config_files.os, "replace", power_cut)
        with pytest.raises(KeyboardInterrupt):
            init_and_join.begin(directory, options(tmp_path), print)
    assert not (directory / "agent.toml").exists()
    config = init_and_join.begin(directory, options(tmp_path, node=""), print)
    assert config.agent.node == "h1"
    assert {path.name for path in directory.iterdir()} == set(config_files.OURS)


def test_a_member_of_another_cluster_must_leave_first(tmp_path: Path, server: list[str]) -> None:
    init_and_join.begin(tmp_path / "luc", options(tmp_path), print)
    foreign = Token(b"f" * 14, b"x" * 14).text()
    with pytest.raises(Refused, match="this host is h1 of another cluster") as caught:
        init_and_join.join(tmp_path / "luc", options(tmp_path), "192.0.2.9", foreign, print)
    assert "luc cluster leave" in caught.value.hint


def test_a_host_that_was_removed_is_sent_to_luc_leave_at_once(
    tmp_path: Path, server: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its member of the registry may still be there, and answer or not."""
    init_and_join.begin(tmp_path / "luc", options(tmp_path), print)
    server.clear()
    monkeypatch.setattr(setup, "refuse_other", lambda *_: None)
    ending = Ending(
        Removed.__name__, "h1 was removed from its cluster", "luc cluster leave, then luc cluster join again"
    )
    monkeypatch.setattr(init_and_join, "read_ending", lambda _socket: ending)
    with pytest.raises(Refused, match="h1 was removed") as caught:
        init_and_join.join(
            tmp_path / "luc", options(tmp_path), "192.0.2.9", Token(b"f" * 14, b"x" * 14).text(), print
        )
    assert caught.value.hint == "luc cluster leave, then luc cluster join again"
    assert not server


def test_only_root_sets_a_server_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_detection.os, "geteuid", lambda: 1000)
    with pytest.raises(EnvironmentMissing, match="not root") as caught:
        init_and_join.begin(tmp_path / "luc", options(tmp_path), print)
    assert caught.value.hint == "sudo luc cluster create"
    assert not (tmp_path / "luc").exists()


def test_a_host_with_its_registry_in_a_file_can_take_others_in(
    tmp_path: Path, server: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was set up by hand, with a certificate called as the host."""
    directory = tmp_path / "luc"
    setup.write_files(directory, options(tmp_path), ())

    def grown(config: AgentConfig) -> AgentConfig:
        return msgspec.structs.replace(config, registry=RegistryConfig(managed=True))

    monkeypatch.setattr(etcd, "grow", grown)
    init_and_join.share(directory, print)
    config = load_config(directory / "agent.toml")
    assert config.registry.managed
    assert config.images.offer
    assert config.images.stores == (f"luc://192.0.2.1:7412?tls={directory}",)
    assert (directory / "host.pem").read_bytes() == (directory / "h1.pem").read_bytes()
    assert server == ["install", "stop_agent", "install", "start"]


def test_leaving_makes_room_for_another_cluster(
    tmp_path: Path, server: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, state = tmp_path / "luc", tmp_path / "state"
    monkeypatch.setattr(leave, "_own_vms", lambda _: [])
    config = init_and_join.begin(directory, options(tmp_path), print)
    socket = str(tmp_path / "agent.sock")
    text = (directory / "agent.toml").read_text()
    (directory / "agent.toml").write_text(text.replace("[agent]\n", f'[agent]\nsocket = "{socket}"\n'))
    use(config, KnownRegistry("7", {"h1": "https://192.0.2.1:7414"}))
    (state / "store").mkdir()
    (state / "actors").mkdir()
    (directory / "notes").write_text("the administrator's")

    with pytest.raises(Unreachable, match="no agent answers") as caught:
        leave.leave(directory, print, force=False, images=False)
    assert "luc cluster leave --force" in caught.value.hint
    assert known(config).id == "7"

    # Removed by the others, it needs nobody's leave.
    write_ending(socket, Removed("h1 was removed from its cluster"))
    leave.leave(directory, print, force=False, images=False)
    assert [path.name for path in directory.iterdir()] == ["notes"]
    assert [path.name for path in state.iterdir()] == ["store"]
    assert server[-2:] == ["stop", "end"]
    leave.leave(directory, print, force=False, images=False)


def test_a_host_that_leaves_with_disks_remembers_which_luc_can_read_them(
    tmp_path: Path, server: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, state = tmp_path / "luc", tmp_path / "state"
    monkeypatch.setattr(leave, "_depart", lambda *_: None)
    authority = setup.authority_of(init_and_join.begin(directory, options(tmp_path), print))
    (state / GUESTS / "disk").mkdir(parents=True)
    (state / GUESTS / "disk" / MIRROR_STATE).touch()
    leave.leave(directory, print, force=True, images=True)
    assert check_successor(state, authority)
    with pytest.raises(Refused, match="1 disk"):
        check_successor(state, b"another")


def test_copies_of_another_authority_are_not_overwritten(tmp_path: Path, server: list[str]) -> None:
    create_authority(tmp_path / "luc")
    with pytest.raises(Refused, match="the CA of another cluster"):
        setup.refuse_copies(tmp_path / "luc", Token(b"f" * 14, b"x" * 14))


def test_the_hints_lead_a_removed_host_with_disks_to_the_role_of_witness(tmp_path, server, monkeypatch):
    directory, state = tmp_path / "luc", tmp_path / "state"
    init_and_join.begin(directory, options(tmp_path), print)
    socket, file = str(tmp_path / "agent.sock"), directory / "agent.toml"
    file.write_text(file.read_text().replace("[agent]\n", f'[agent]\nsocket = "{socket}"\n'))
    (state / GUESTS / "disk").mkdir(parents=True)
    (state / GUESTS / "disk" / MIRROR_STATE).touch()
    write_ending(socket, Removed("h1 was removed from its cluster"))
    witness = SetupOptions(state_dir=str(state), witness=True)
    monkeypatch.setattr(init_and_join, "read_token", lambda _: None)
    monkeypatch.setattr(leave, "_own_vms", lambda _: {})
    with pytest.raises(Refused, match="was removed"):
        init_and_join.join(directory, witness, "127.0.0.1", "", print)
    leave.leave(directory, print, force=False, images=False)
    with pytest.raises(Refused, match="has disks") as refusal:
        setup.check_witness(directory, witness)
    assert f"mv -T {state} {state}.old" in refusal.value.hint
    assert (state.rename(f"{state}.old") / GUESTS / "disk" / MIRROR_STATE).exists()
    setup.check_witness(directory, witness)
