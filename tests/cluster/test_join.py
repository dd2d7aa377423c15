"""Hosts join a LUC over loopback: the inviting agent's door, the registry and the newcomer are real."""

from __future__ import annotations

import asyncio
import itertools
import re
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from cryptography import x509

from lucos.actors import Message
from lucos.actors.ports import RegistryGet, RegistryPut, RegistryReply
from lucos.actors.real import SqliteRegistry
from lucos.agent.tables import TABLES
from lucos.cluster import pki
from lucos.cluster.disk_service import GUESTS
from lucos.cluster.etcd import KnownRegistry, known, use
from lucos.cluster.join import client, setup
from lucos.cluster.join import server as server_module
from lucos.cluster.join.client import Place, read_place
from lucos.cluster.join.former_cluster import former_luc, note_former
from lucos.cluster.join.removal_notice import Question, make_notice
from lucos.cluster.join.revocation import Exclusion, Removed
from lucos.cluster.join.server import JoinServer
from lucos.cluster.join.setup import SetupOptions
from lucos.cluster.join.token import LENGTH, Token, fingerprint, read_token
from lucos.cluster.pki import create_authority, read_keyring, sign_request
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.record import is_settled
from lucos.common.errors import AlreadyExists, InputError, LucError, Refused, Unreachable
from lucos.control.config import AgentConfig, Relay, load_config
from lucos.control.roster import Named, Removal, Roster
from lucos.control.supervisor import ControllerSupervisor
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.environments.name_lookup import left_behind
from lucos.images.stores import FileStore
from lucos.images.stores.packs import begin_packs
from lucos.overlay import Member
from support.ports import free_port
from support.waiting import until

H1 = "127.0.0.1"
H2 = "127.0.0.2"


def registry_port(path: Path) -> tuple[SqliteRegistry, Callable[[Callable[[int], Message]], object]]:
    """An SQLite registry, and how to ask it as an agent's runtime does."""
    waiting: dict[int, asyncio.Future[Message]] = {}
    numbers = itertools.count(1)
    loop = asyncio.get_running_loop()

    def arrived(message: Message) -> None:
        answer = waiting.pop(message.call_id)  # type: ignore[attr-defined]
        if not answer.cancelled():
            answer.set_result(message)

    def deliver(_: str, message: Message) -> None:
        loop.call_soon_threadsafe(arrived, message)

    registry = SqliteRegistry(path, deliver)

    async def ask(question: Callable[[int], Message]) -> Message:
        call_id = next(numbers)
        waiting[call_id] = loop.create_future()
        answer = waiting[call_id]
        registry.receive(question(call_id), "test")
        return await answer

    return registry, ask


class Inviter:
    """Host h1 of a new cluster with its door."""

    def __init__(self, directory: Path, roster: Roster) -> None:
        options = SetupOptions("h1", H1, "west", state_dir=str(directory / "state"))
        config = setup.found(directory, options)
        port = free_port()
        use(config, KnownRegistry("7", {"h1": f"https://{H1}:7414"}))
        me = msgspec.structs.replace(config.agent, transport_port=port - 3)
        self.config = msgspec.structs.replace(config, agent=me)
        self.place = Place(H1, port - 3)
        self.members = [Member("h1", H1, port - 3, 7411)]
        self.events: list[tuple[str, str, str]] = []
        self.roster = roster
        self.join_server = JoinServer(
            self.config, roster, lambda: self.members, lambda *event: self.events.append(event)
        )

    async def enter(self, directory: Path, token: str, node: str = "h2", listen: str = H2) -> AgentConfig:
        """Let a host join from a thread, as `luc cluster join` does from a process."""
        return await asyncio.to_thread(
            setup.enter,
            directory,
            SetupOptions(node, listen, state_dir=str(directory / "state")),
            self.place,
            read_token(token),
        )


@asynccontextmanager
async def inviting(tmp_path: Path) -> AsyncIterator[Inviter]:
    registry, ask = registry_port(tmp_path / "registry.db")
    inviter = Inviter(tmp_path / "h1", Roster(ask, TABLES))  # type: ignore[arg-type]
    try:
        yield inviter
    finally:
        inviter.join_server.close()
        await registry.close()


def test_a_host_joins_with_what_was_printed(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            assert len(token) == LENGTH
            await h1.enter(tmp_path / "h2", token)
            assert [(kind, subject) for kind, _, subject in h1.events] == [("node.joined", "h2")]
            # Any number of hosts may use it.
            await h1.enter(tmp_path / "h3", token, "h3", "127.0.0.3")

    asyncio.run(story())
    first, second = load_config(tmp_path / "h1/agent.toml"), load_config(tmp_path / "h2/agent.toml")
    assert (second.agent.node, second.agent.listen, second.agent.seeds) == ("h2", H2, (f"{H1}:7411",))
    assert second.registry.managed
    assert known(second) == known(first)
    assert second.images.stores == first.images.stores
    assert (first.images.offer, second.images.offer) == (True, True)
    assert read_keyring(tmp_path / "h2/keyring") == read_keyring(tmp_path / "h1/keyring")
    assert not (tmp_path / "h2/ca.key").exists(), "the authority's key stays where the registry is"
    assert (tmp_path / "h2/host.key").stat().st_mode & 0o777 == 0o600


def test_a_host_behind_nat_joins_with_an_address_in_the_tunnel(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = read_token(await h1.join_server.invite())

            async def enter(site: str = "home", listen: str = "") -> AgentConfig:
                options = SetupOptions("h2", listen, site, state_dir=str(tmp_path / "state"), nat=True)
                return await asyncio.to_thread(setup.enter, tmp_path / "h2", options, h1.place, token)

            with pytest.raises(InputError, match="needs a site"):
                await enter(site="")
            with pytest.raises(InputError, match="inside the tunnel"):
                await enter(listen="192.168.1.5")
            config = await enter()
            assert config == load_config(tmp_path / "h2/agent.toml")
            assert config.network.relay == Relay("h1", H1, h1.place.port)
            assert config.agent.listen.startswith(("198.18.", "198.19."))

    asyncio.run(story())


def test_a_host_that_left_by_force_brings_its_chunks_and_none_of_its_names(tmp_path: Path) -> None:
    """Hosts that begin a new cluster together have the data of their images only together."""
    images, packed = tmp_path / "h2/state/images", f"chunks/c3/{'c3' * 32}"
    with closing(FileStore(images)) as store:
        begin_packs(images)
        store.put([(packed, b"more"), ("chunks/c3/c344", b"data"), ("names/shop.db", b"blob")])

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            await h1.enter(tmp_path / "h2", await h1.join_server.invite())

    asyncio.run(story())
    with closing(FileStore(images)) as store, closing(FileStore(images.with_suffix(".1"))) as former:
        assert store.get("chunks/c3/c344") == former.get("chunks/c3/c344") == b"data"
        assert store.get(packed) == former.get(packed) == b"more"
        assert not [*store.list("names/")]


def test_a_host_with_disks_joins_only_a_cluster_that_can_read_them(tmp_path: Path) -> None:
    state = tmp_path / "h2/state"
    (state / GUESTS / "disk").mkdir(parents=True)
    (state / GUESTS / "disk" / MIRROR_STATE).touch()
    note_former(state, b"the one that it left")

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            with pytest.raises(Refused, match="1 disk of the cluster that it left"):
                await h1.enter(tmp_path / "h2", token)
            assert not h1.events
            (tmp_path / "h1/state").mkdir(exist_ok=True)
            note_former(tmp_path / "h1/state", former_luc(state))  # h1 has left that one, too
            await h1.enter(tmp_path / "h2", token)

    asyncio.run(story())


def test_a_host_joins_while_its_inviter_changes_its_part_in_the_registry(tmp_path: Path) -> None:
    """For that time the authority's key is away."""

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            key, away = tmp_path / "h1/ca.key", tmp_path / "h1/away"
            key.rename(away)
            joining = asyncio.create_task(h1.enter(tmp_path / "h2", token))
            done, _ = await asyncio.wait([joining], timeout=0.5)
            assert not done
            away.rename(key)
            assert (await joining).agent.node == "h2"

    asyncio.run(story())


def test_joining_again_after_an_interruption_keeps_the_name(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            await h1.enter(tmp_path / "h2", token)
            # The answer came, and then the power went: key and name are there, the configuration is not.
            draft = tmp_path / "h2/.new"
            draft.mkdir()
            (tmp_path / "h2/host.key").rename(draft / "host.key")
            (tmp_path / "h2/agent.toml").unlink()
            await h1.enter(tmp_path / "h2", token)
            assert load_config(tmp_path / "h2/agent.toml").agent.node == "h2"
            with pytest.raises(AlreadyExists) as caught:
                await h1.enter(tmp_path / "other", token, listen="127.0.0.3")
            assert "another host is called h2 already: the one at 127.0.0.2" in caught.value.message
            assert "luc host rm h2" in caught.value.hint
            assert not (tmp_path / "other/agent.toml").exists()

    asyncio.run(story())


def test_tokens_that_do_not_let_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Expired, of another cluster, made up: each says so, and nothing is written."""

    async def refused(h1: Inviter, token: str) -> LucError:
        with pytest.raises(LucError) as caught:
            await h1.enter(tmp_path / "h2", token)
        assert not (tmp_path / "h2/agent.toml").exists()
        return caught.value

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            with monkeypatch.context() as patch:
                patch.setattr(server_module, "VALID_S", -120.0)
                expired = await h1.join_server.invite()
            await h1.join_server.invite()
            error = await refused(h1, expired)
            assert (error.message, error.hint) == (
                "the token expired 2 minutes ago",
                "luc cluster invite on h1 prints a new join command",
            )
            error = await refused(h1, made_up(h1, b"x" * 14))
            assert error.message == "this cluster knows no invitation with this token"
            foreign = Token(b"f" * 14, b"x" * 14).text()
            error = await refused(h1, foreign)
            assert error.message == "h1 at 127.0.0.1 belongs to another cluster than the token"

    def made_up(h1: Inviter, seed: bytes) -> str:
        authority = x509.load_pem_x509_certificate(Path(h1.config.security.ca).read_bytes())
        return Token(fingerprint(authority), seed).text()

    asyncio.run(story())


def test_who_does_not_answer_is_told_apart(tmp_path: Path) -> None:
    token = Token(b"f" * 14, b"x" * 14)

    def said(place: Place) -> LucError:
        with pytest.raises(Unreachable) as caught:
            client.meet(place, token)
        return caught.value

    with socket.create_server((H1, 0)) as listener:
        port = listener.getsockname()[1]
        error = said(Place(H1, port))
        assert error.message == "the agent at 127.0.0.1 takes no new hosts now: its invitation expired"
        assert error.hint == "luc cluster invite there prints a new join command"
    error = said(Place(H1, port))
    assert error.message == f"no agent runs at 127.0.0.1, port {port}"
    error = said(Place("no-such-host.invalid"))
    assert error.message == "no address is known for the name no-such-host.invalid"


def test_clocks_far_apart_are_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            with monkeypatch.context() as patch:
                here = time.time
                patch.setattr(client, "time", SimpleNamespace(time=lambda: here() - 603))
                with pytest.raises(Refused) as caught:
                    await h1.enter(tmp_path / "h2", token)
            assert re.fullmatch(
                r"this host's clock is 10 min \d s behind that of h1", caught.value.message
            ), caught.value.message
            assert "timedatectl" in caught.value.hint
            await h1.enter(tmp_path / "h2", token)

    asyncio.run(story())


def test_a_host_that_was_removed_needs_a_new_certificate(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            await h1.enter(tmp_path / "h2", token)
            async with (
                watching(h1, tmp_path / "h1", "h1") as before,
                watching(h1, tmp_path / "h2", "h2") as h2,
            ):
                assert before.exclusion.objection(h2.certificate) == ""
            await h1.roster.remove("h2", "h1", time.time())

            h2 = Watching(h1, tmp_path / "h2", "h2")
            with pytest.raises(Removed, match="h2 was removed from its cluster") as caught:
                await h2.exclusion.check_this_host()
            h2.exclusion.cancel()
            assert caught.value.hint == "luc cluster leave, then luc cluster join again"
            assert h2.refusals == [caught.value]
            async with watching(h1, tmp_path / "h1", "h1") as after:
                assert "luc cluster leave there" in after.exclusion.objection(h2.certificate)
                assert after.events == ["node.refused"]
                void = x509.load_pem_x509_certificate(h2.certificate)
                assert f"{void.serial_number:x}" in after.exclusion.serials()
                begins = void.not_valid_before_utc.timestamp()
                assert begins <= (after.exclusion.voided() or {})["h2"] < begins + 60.0
                # Its name is free again, and the new certificate counts at once.
                await h1.enter(tmp_path / "new", token)
                async with watching(h1, tmp_path / "new", "h2") as again:
                    assert after.exclusion.objection(again.certificate) == ""

    asyncio.run(story())


def test_a_removed_host_that_returns_at_once_is_reported_once(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1, watching(h1, tmp_path / "h1", "h1") as watcher:
            await h1.roster.remove("h2", "h1", time.time())
            await h1.roster.came_back("h2", time.time())
            await watcher.exclusion._poll()
            assert watcher.events == ["node.refused"]
            async with watching(h1, tmp_path / "h1", "h1") as restarted:
                assert restarted.events == []

    asyncio.run(story())


class Watching:
    """The exclusion of one host's agent."""

    def __init__(self, h1: Inviter, directory: Path, node: str) -> None:
        self.certificate = (directory / "host.pem").read_bytes()
        self.refusals: list[LucError] = []
        self.events: list[str] = []
        self.asked: list[str] = []
        self.exclusion = Exclusion(
            node,
            H1,
            self.certificate,
            h1.roster,
            self.refusals.append,
            lambda kind, *_: self.events.append(kind),
            lambda _, addresses: self.asked.extend(addresses),
        )
        ControllerSupervisor(self, lambda kind, *_: self.events.append(kind)).start(self.exclusion)


@asynccontextmanager
async def watching(h1: Inviter, directory: Path, node: str) -> AsyncIterator[Watching]:
    watcher = Watching(h1, directory, node)
    await watcher.exclusion.check_this_host()
    try:
        yield watcher
    finally:
        watcher.exclusion.cancel()


def test_a_host_whose_registry_answers_still_asks_those_that_it_does_not_see(tmp_path: Path) -> None:
    """They may have recovered the registry without it, and removed it."""

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            await h1.enter(tmp_path / "h2", await h1.join_server.invite())
            async with watching(h1, tmp_path / "h1", "h1") as back:
                await until(lambda: back.asked[:1] == [H2], "a question to h2")

    asyncio.run(story())


def test_vms_of_a_stopped_host_that_is_removed_wait_for_it_no_more(tmp_path: Path) -> None:
    async def story() -> None:
        registry, ask = registry_port(tmp_path / "registry.db")
        put = partial(RegistryPut, key="host/h2", value=b'{"shop.web":"running"}', expected_version=0)
        await ask(put)
        assert await behind(ask) == {"shop.web": ("h2", "running")}
        await Roster(ask, TABLES).remove("h2", "h1", time.time())  # type: ignore[arg-type]
        assert await behind(ask) == {}
        await registry.close()

    async def behind(ask) -> dict[str, tuple[str, str]]:
        return left_behind(await ask(lambda call: RegistryGet(call, "host/")), {"h2"})

    asyncio.run(story())


@pytest.mark.parametrize("applied", [False, True])
def test_a_repeated_removal_is_whole_whichever_request_has_failed(tmp_path: Path, applied: bool) -> None:
    async def removal(path: Path, dropped: int) -> bool:
        """Whether the removal took so many requests that one was dropped."""
        registry, ask = registry_port(path)
        await Roster(ask, TABLES).hold("h2", Named("key", H2, ("1f",)))
        await ask(partial(RegistryPut, key="host/h2", value=b'{"shop.web":"running"}', expected_version=0))
        numbers = itertools.count()

        async def dropping(question):
            if next(numbers) != dropped:
                return await ask(question)
            if applied:
                await ask(question)
            return RegistryReply(0, False, error="etcd: Remote end closed connection without response")

        try:
            with suppress(Unreachable):
                await Roster(dropping, TABLES).remove("h2", "h1", 7.0, b"notice")
            await Roster(ask, TABLES).remove("h2", "h1", 7.0, b"notice")
            await Roster(ask, TABLES).remove("h2", "h1", 9.0, b"signed with later keys")
            assert await Roster(ask, TABLES).removals() == {
                "h2": Removal(7.0, "h1", 0.0, ("1f",), H2, b"notice")
            }
            assert not await Roster(ask, TABLES).knows("h2")
            assert left_behind(await ask(lambda call: RegistryGet(call, "host/")), {"h2"}) == {}
        finally:
            await registry.close()
        return next(numbers) > dropped

    dropped = 0
    while asyncio.run(removal(tmp_path / f"{dropped}.db", dropped)):
        dropped += 1
    assert dropped > 5


def test_a_member_without_the_authority_cannot_let_anybody_in(tmp_path: Path) -> None:
    """h2 has a good certificate and answers in h1's place: the newcomer notices."""

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            h2 = await h1.enter(tmp_path / "h2", token)
            h1.join_server.close()
            own = tmp_path / "own"
            create_authority(own)
            (tmp_path / "h2/ca.key").write_bytes((own / "ca.key").read_bytes())
            false = msgspec.structs.replace(h1.config, security=h2.security)
            impostor = JoinServer(false, h1.roster, list, lambda *_: None)

            def sign(*arguments: object) -> bytes:
                return sign_request(own, *arguments[1:])  # type: ignore[arg-type]

            await impostor._open(60.0)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(server_module.pki, "sign_request", sign)
                with pytest.raises(Refused, match="a certificate that its CA did not make"):
                    await h1.enter(tmp_path / "h3", token, "h3", "127.0.0.3")
            assert not (tmp_path / "h3/agent.toml").exists()
            impostor.close()

    asyncio.run(story())


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("192.0.2.1", Place("192.0.2.1", 7410)),
        ("h1:7500", Place("h1", 7500)),
        ("2001:db8::1", Place("2001:db8::1", 7410)),
        ("[2001:db8::1]:7500", Place("2001:db8::1", 7500)),
        ("[2001:db8::1]", Place("2001:db8::1", 7410)),
    ],
)
def test_addresses_are_read_as_people_write_them(text: str, place: Place) -> None:
    assert read_place(text) == place


def test_a_mistyped_token_is_told_from_an_expired_one() -> None:
    token = Token(b"f" * 14, b"x" * 14)
    text = token.text()
    assert read_token(f" {text}\n") == token
    for wrong, told in (
        (text[:-1], "42 characters instead of 43"),
        (f"{text[:-1]}{'2' if text[-1] != '2' else '3'}", "its check sum is wrong"),
        (f"0{text[1:]}", "'0' is not a valid character"),
    ):
        with pytest.raises(InputError, match=told):
            read_token(wrong)


def test_an_invitation_outlives_the_agent(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            h1.join_server.close()
            h1.join_server = JoinServer(h1.config, h1.roster, lambda: h1.members, lambda *_: None)
            h1.join_server.start()
            assert h1.join_server.opening is not None
            await h1.join_server.opening
            # Where no address was chosen, the one that speaks with h1 is taken.
            h1.members = []
            config = await h1.enter(tmp_path / "h2", token, listen="")
            assert config.agent.listen == H1

    asyncio.run(story())


def change_authority(config: AgentConfig) -> None:
    """As after a renewal of the authority that has ended."""
    files = KeyFiles(config.security)
    old = files.authorities()
    new = pki.next_authority(old.certificates[old.used])
    files.add_authority_key(pki.key_text(new.key))
    files.accept_authorities(old.with_new(new.certificate), [fingerprint(new.certificate).hex()])
    key, text = pki.create_key()
    files.replace_pair(pki.renew_certificate(new, files.certificate(), key.public_key()), text)


def test_a_host_with_disks_comes_back_to_a_cluster_that_has_another_authority(tmp_path: Path) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            state = tmp_path / "h2/state"
            state.mkdir(parents=True)
            note_former(state, luc := setup.authority_of(h1.config))
            earlier = await h1.join_server.invite()
            change_authority(h1.config)
            h1.join_server.load_certificate()
            authority = fingerprint(pki.read_authority(tmp_path / "h1").certificate)
            for token in (earlier, Token(authority, read_token(earlier).seed).text()):
                with pytest.raises(Refused, match="has changed its CA since the token was made"):
                    await h1.enter(tmp_path / "h2", token)
            h2 = await h1.enter(tmp_path / "h2", await h1.join_server.invite())
            assert former_luc(state) == setup.authority_of(h2) == luc

    asyncio.run(story())


def test_a_removal_from_a_backup_calls_for_new_keys_only_if_the_backup_has_the_old_ones(
    tmp_path: Path,
) -> None:
    config = setup.found(tmp_path, SetupOptions("h1", H1, state_dir=str(tmp_path / "state")))
    files = KeyFiles(config.security)
    removal = Removal(7.0, "h1", notice=make_notice(files.secrets(), "h2", 7.0))
    assert not is_settled(removal, files.authorities(), registry_began_s=9.0)
    change_authority(config)
    assert is_settled(removal, files.authorities(), registry_began_s=9.0)
    assert not is_settled(removal, files.authorities(), registry_began_s=5.0)


def test_a_host_that_was_off_past_the_end_of_its_certificate_gets_a_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()
            with monkeypatch.context() as years_ago:
                years_ago.setattr(pki, "HOST_DAYS", -0.01)
                h2 = await h1.enter(tmp_path / "h2", token)
            assert setup.needs_certificate(h2)
            again = partial(asyncio.to_thread, setup.enter_again, h2, h1.place, read_token(token))
            await again()
            assert not setup.needs_certificate(h2)
            assert KeyFiles(h2.security).secrets()

            await h1.roster.remove("h2", "h1", time.time())
            with pytest.raises(Refused, match="h2 was removed from this cluster"):
                await again()

    asyncio.run(story())


def test_a_removed_host_learns_of_it_when_the_cluster_has_other_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.cluster.join.revocation.NOTICE_PAUSE_S", -1.0)

    async def story() -> None:
        async with inviting(tmp_path) as h1:
            h2 = await h1.enter(tmp_path / "h2", await h1.join_server.invite())
            stranger = setup.found(tmp_path / "other", SetupOptions("h1", H1, state_dir=str(tmp_path / "s")))
            ours, theirs = (KeyFiles(config.security).secrets() for config in (h1.config, stranger))
            issued_s = pki.issued_s(KeyFiles(h2.security).certificate())
            async with watching(h1, tmp_path / "h2", "h2") as removed:
                now_s = time.time()
                await h1.roster.remove("h2", "h1", now_s, make_notice(ours, "h2", now_s))
                change_authority(h1.config)
                question = msgspec.msgpack.encode(Question("h2", issued_s))
                async with watching(h1, tmp_path / "h1", "h1") as member:
                    assert not member.exclusion.hear(question, "127.0.0.9", h1.config.security.ca)
                    notice = member.exclusion.hear(question, H1, h1.config.security.ca)
                    assert member.events == ["node.refused"]
                false = make_notice(theirs, "h2", now_s), make_notice(ours, "h3", now_s), notice[:-1], b""
                for datagram in (*false, make_notice(ours, "h2", issued_s - 1)):
                    removed.exclusion.hear(datagram, H1, h2.security.ca)
                assert not removed.refusals
                removed.exclusion.hear(notice, H1, h2.security.ca)
                assert [type(error) for error in removed.refusals] == [Removed]

    asyncio.run(story())


def test_one_witness_joins_and_no_host_that_skips_a_release(tmp_path, monkeypatch) -> None:
    async def story() -> None:
        async with inviting(tmp_path) as h1:
            token = await h1.join_server.invite()

            async def witness(node: str, listen: str) -> AgentConfig:
                options = SetupOptions(node, listen, state_dir=str(tmp_path / node / "state"), witness=True)
                return await asyncio.to_thread(
                    setup.enter, tmp_path / node, options, h1.place, read_token(token)
                )

            config = await witness("w", H2)
            assert (config.agent.witness, config.images.offer) == (True, False)
            assert await h1.roster.witnesses() == {"w"}
            with pytest.raises(Refused, match="has the witness w already"):
                await witness("w2", "127.0.0.3")
            await h1.enter(tmp_path / "h4", token, "h4", "127.0.0.4")
            application = client.Application
            monkeypatch.setattr(client, "Application", lambda *fields: application(*fields[:6]))
            with pytest.raises(Refused, match="on h5 is too old"):
                await h1.enter(tmp_path / "h5", token, "h5", "127.0.0.5")
            monkeypatch.setattr(client, "Application", lambda *fields: application(*fields[:8]))  # as 0.4.0
            with pytest.raises(Refused, match=r"on h5 is too old .* needs 0\.5\.0"):
                await h1.enter(tmp_path / "h5", token, "h5", "127.0.0.5")
            await h1.roster.claim("h3", Named("key", "127.0.0.3", witness=False))
            await h1.enter(tmp_path / "h5", token, "h5", "127.0.0.5")
            assert await h1.roster.older_than("0.5.0") == ["h3", "h5"]
            monkeypatch.setattr("lucos.__version__", "0.1.0+20261228")
            with pytest.raises(Refused, match="on h1 is older than"):
                await h1.enter(tmp_path / "h6", token, "h6", "127.0.0.6")

    asyncio.run(story())
    for options, text in ({"nat": True}, "relay"), ({"lans": ("a=eth1",)}, "no VMs"), ({}, "not a witness"):
        with pytest.raises(LucError, match=text):
            setup.check_witness(tmp_path / "h4", SetupOptions(witness=True, **options))
