"""The maintenance lock in a simulated cluster: every pair of kinds, and leases that expire."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.agent.tables import TABLES
from lucos.api import requests
from lucos.cluster import pki
from lucos.cluster.etcd.identity import new_identity
from lucos.cluster.etcd.state_file import KnownRegistry, remember
from lucos.cluster.renewal.record import read_renewal, with_due
from lucos.common.clock import unix_s
from lucos.common.errors import Refused, UnknownObject
from lucos.control.config import Security
from lucos.control.maintenance import LEASE_S, LOCK, Work, blocker_of, maintenance, reboot_holder, take_lock
from lucos.control.power_states import POWER
from lucos.power.workflow import begin_off
from lucos.registry.lease import Lease
from lucos.sites.admission import Proposal, admit
from lucos.sites.split.plan import Plan
from lucos.sites.split.record import SPLIT, Phase, Split
from lucos.sites.split.records import snapshot_of
from support.cells.power_cluster import PowerCluster

MANUAL = Path(__file__).parents[2] / "docs/reference/maintenance-lock.md"
NANTES = Split("1", "nantes", 7, {}, {}, "h1", "h9", "")
REFUSALS = {
    Work.UPGRADE: "luc cluster upgrade runs on h1",
    Work.REBOOT: "luc host reboot runs on h1",
    Work.ROTATION: "a key rotation runs",
    Work.SPLIT: "nantes is being split off",
}


def documented(running, work):
    row = next(line for line in MANUAL.read_text().splitlines() if line.startswith(f"| {work} |"))
    return dict(zip(REFUSALS, row.strip("| ").split(" | ")[1:], strict=True)).get(running, "runs")


@pytest.fixture(scope="module")
def security(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys")
    ca, keyring = pki.create_authority(folder)[0], pki.create_keyring(folder / "keyring")
    return Security(*map(str, (ca, *pki.issue_certificate(folder, "h1", ["192.0.2.1"]), keyring)))


@pytest.fixture
def run(security):
    """Runs `story(h1, h2)`. No controller advances a rotation or a split."""
    cluster = PowerCluster(4)
    cluster.on_start.append(lambda agent: agent.use_key_files(security, lambda *_: None))
    return lambda story: cluster.run(lambda _: story(cluster.agents["h1"], cluster.agents["h2"]))


async def start(agent, work):
    """Returns what the work waits for."""
    host = {"h1": "h3", "h2": "h4"}[agent.node]
    match work:
        case Work.UPGRADE:
            await agent.call(requests.LeadUpgrade(LEASE_S))
        case Work.REBOOT:
            await take_lock(agent, work, LOCK.lease(reboot_holder(agent.node, host, "1"), LEASE_S), 0)
        case Work.ROTATION:
            await agent.call(requests.RenewKeys())
        case Work.SPLIT:
            with suppress(UnknownObject):  # the lock is checked before the site
                await agent.call(requests.SplitSite("nantes"))
            await SPLIT.put(agent, "", NANTES)
            return "; ".join(Plan(TABLES, await snapshot_of(agent), NANTES).delays())
        case Work.POWER_OFF:
            await begin_off(agent, host, "root")
        case Work.JOIN:
            await admit(agent, agent.sites, Proposal("lyon"))
        case Work.RENAME:
            await agent.call(requests.Launch("mini", f"old-{host}"))
            await agent.call(requests.Rename(f"old-{host}", "new", dry_run=True))
    return ""


@pytest.mark.parametrize("work", Work)
@pytest.mark.parametrize("running", Work)
def test_each_pair_behaves_as_the_manual_says(run, running, work):
    async def story(h1, h2):
        assert not await start(h1, running)
        match documented(running, work):
            case "refused":
                with pytest.raises(Refused, match=REFUSALS[running]):
                    await start(h2, work)
            case "waits":
                assert REFUSALS[running] in await start(h2, work)
            case _:
                assert not await start(h2, work)

    run(story)


def test_a_second_reboot_names_the_first_before_it_checks_hosts(run):
    async def story(h1, h2):
        await start(h1, Work.REBOOT)
        with pytest.raises(Refused, match=REFUSALS[Work.REBOOT]):
            await h2.call(requests.RestartHost("h3", dry_run=True))

    run(story)


def test_a_split_holds_the_lock_until_it_has_ended(run):
    async def story(h1, _):
        for phase in Phase:
            await SPLIT.update(h1, "", lambda _, phase=phase: replace(NANTES, phase=phase))
            assert (await blocker_of(h1, Work.UPGRADE) is None) == phase.ended

    run(story)


def test_a_split_ends_a_power_off_that_is_still_draining(run):
    async def story(h1, _):
        await start(h1, Work.POWER_OFF)
        await SPLIT.put(h1, "", NANTES)
        await asyncio.sleep(60)
        record = await POWER.get(h1, "h3")
        assert record.state == "on"
        assert REFUSALS[Work.SPLIT] in record.error

    run(story)


def test_a_split_defers_the_yearly_rotation_but_not_that_after_a_removal(run, tmp_path):
    async def story(h1, _):
        registry = replace(h1.config.registry, managed=True)
        identity = replace(h1.config.agent, state_dir=str(tmp_path))
        h1.config = replace(h1.config, agent=identity, registry=registry)
        remember(h1.config, KnownRegistry(new_identity(0).id, {"h1": "https://192.0.2.1"}))
        read = await read_renewal(h1)
        aged = read._replace(renewal=replace(read.renewal, membership_s=0.0))
        assert (await with_due(h1, aged)).asked
        await SPLIT.put(h1, "", NANTES)
        assert not (await with_due(h1, aged)).asked
        await h1.roster.remove("h9", "h1", unix_s())
        assert (await with_due(h1, aged)).asked

    run(story)


def test_work_keeps_the_lock_while_a_split_waits_for_it(run):
    async def story(h1, h2):
        async with maintenance(h1, Work.REBOOT, reboot_holder("h1", "h3", "1")) as renew:
            assert await start(h2, Work.SPLIT)
            await asyncio.sleep(3 * LEASE_S)
            await renew()
        assert not [*Plan(TABLES, await snapshot_of(h2), NANTES).delays()]

    run(story)


def test_a_lease_is_regained_after_each_expiry_even_if_an_answer_is_lost(run):
    async def story(h1, _):
        epoch = 0
        for number in (1, 2, 3):
            await h1.call(requests.LeadUpgrade(LEASE_S, epoch))
            epoch = await h1.call(requests.LeadUpgrade(LEASE_S, epoch))
            assert epoch == number
            await asyncio.sleep(2 * LEASE_S)

    run(story)


@pytest.mark.parametrize("rival", [Work.UPGRADE, Work.REBOOT, Work.SPLIT])
def test_an_expired_lease_is_lost_once_other_work_has_started(run, rival):
    async def story(h1, h2):
        epoch = await h1.call(requests.LeadUpgrade(LEASE_S, 0))
        await asyncio.sleep(2 * LEASE_S)
        await start(h2, rival)
        for _ in ("while the rival has the lease", "and afterwards"):
            with pytest.raises(Refused):
                await h1.call(requests.LeadUpgrade(LEASE_S, epoch))
            await asyncio.sleep(2 * LEASE_S)

    run(story)


def test_hosts_of_the_previous_release_share_the_lease(run):
    async def story(h1, h2):
        theirs = Lease("upgrade", "h1 (the reboot of h3, operation 1)", 60.0)
        assert (await theirs.acquire(h1, create=b"")).ok
        with pytest.raises(Refused, match=REFUSALS[Work.REBOOT]):
            await start(h2, Work.UPGRADE)
        await theirs.release(h1)
        assert await h2.call(requests.LeadUpgrade(LEASE_S)) is None
        assert not (await theirs.acquire(h1, create=b"")).ok

    run(story)
