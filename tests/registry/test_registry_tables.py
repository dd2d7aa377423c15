"""The registry's tables, the compare-and-swap update and the lease."""

import asyncio
import re
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest

import lucos
from lucos.actors.ports import Record
from lucos.actors.simulated.registry import SimulatedRegistryStore
from lucos.agent.tables import TABLES
from lucos.cli.commands.hosts.exposed_secrets import print_exposed_secrets
from lucos.common.errors import Refused, Unreachable
from lucos.control.roster import REMOVED, Named, Roster
from lucos.environments.publishing.ports import NUMBERS, Numbers
from lucos.registry.client import NO_WRITE, compare_and_swap, overwrite, put
from lucos.registry.encoding import write
from lucos.registry.renewal import renewing
from lucos.registry.table import Owner, Table
from lucos.sites.split.fates import DIVIDERS, Side
from lucos.sites.split.record import Split

RESTORED = """rules/luc removed/ network/last network/settings network/lan/
reserved-name/ web/access owner/ usage/
alert/receivers backup/schedule/ backup/renamed/ backup/inherited/ image-sources backup/target/"""
NOT_RESTORED = """address/ backup/luc backup/state/ backup/test/ checkpoint/ claimed/
disk/ energy/ host/ images/ invitation/
member/ move/ network/host/ network/hosts network/sites network/spanning/
operation/ owner-holds platform/ platforms power/bmc/ power/host/ power/leader power/saving published
queue-history/ queue/head
queue/vjob/ registry rename/ renewal
rollouts/evidence/ rollouts/file/ rollouts/lease rollouts/report/ rollouts/sightings/
shared/copy shared/endorsed shared/horizon/ shared/lease sign-on/
sites/cell/
sites/confirmed/ sites/directory sites/ended-copy/ sites/exchanger
    sites/fenced
    sites/left-spans sites/lost-part/
    sites/names/ sites/offer/
    sites/outage/ sites/pin-fetcher sites/pinned/ sites/profile/
sites/protected/ sites/pull/ sites/recovery/ sites/returned/
sites/standby-sender sites/standby/ sites/summary/ sites/trial/ sites/verdicts/
span/
split/current split/host/ totp-uses
undo-checkpoint/ undo/ upgrade upgraded/ usage-meter ve/ vm/ volume/
web/sessions web/settings"""
# By whether the old and the new site get a record whose owner moves. Each new table needs a decision here.
FATES = {
    (False, True): """address/ backup/state/ backup/test/ checkpoint/ disk/ energy/ host/ network/host/
        platform/ power/bmc/ power/host/ undo-checkpoint/ undo/ upgraded/ ve/ vm/""",
    (True, True): """alert/receivers backup/renamed/ backup/schedule/ backup/target/ image-sources
    backup/inherited/
        network/lan/ power/saving removed/ reserved-name/ rules/luc shared/copy sites/cell/ totp-uses
        web/access web/settings""",
    (False, False): "claimed/ network/spanning/ split/host/",
    (True, False): """backup/luc invitation/ move/ network/last network/sites operation/ owner-holds platforms
        power/leader queue-history/ queue/head queue/vjob/ registry rename/ renewal shared/lease
        shared/endorsed shared/horizon/ sign-on/ sites/verdicts/
        sites/confirmed/ sites/directory sites/ended-copy/ sites/exchanger
    sites/fenced
    sites/left-spans sites/lost-part/
    sites/names/ sites/offer/
    sites/outage/ sites/pin-fetcher sites/pinned/ sites/profile/
        sites/protected/ sites/pull/ sites/recovery/ sites/standby-sender sites/standby/ sites/summary/ span/
        rollouts/evidence/ rollouts/file/ rollouts/lease rollouts/report/ rollouts/sightings/
        sites/returned/ sites/trial/ split/current upgrade usage-meter usage/ web/sessions""",
}
ADVICE = {
    "backup/target/": "backup targets",
    "alert/receivers": "SMTP passwords and webhook URLs",
    "power/bmc/": "BMC passwords",
    "web/access": "OIDC client secret",
    "shared/copy": "OIDC client secret",
    "sites/standby/": "all user_data",
    "rollouts/file/": "all user_data",
    "sites/trial/": "all user_data",
    "web/sessions": "passwords of users",
    **dict.fromkeys(
        ("ve/", "checkpoint/", "span/", "undo/", "undo-checkpoint/", "queue/vjob/"), "all user_data"
    ),
}
ROOT = Path(lucos.__file__).parent
COUNTS = Table("count/", int)


class Host:
    def __init__(self):
        self.store, self.now_s = SimulatedRegistryStore(), 0.0

    def answer(self, request):
        return self.store.answer("h1", request(1), self.now_s)

    async def __call__(self, request):
        return self.answer(request)


def test_stored_prefixes_and_the_restore_order_stay_as_released():
    assert [table.prefix for table in TABLES if table.backed_up] == RESTORED.split()
    assert sorted(table.prefix for table in TABLES if not table.backed_up) == NOT_RESTORED.split()


def test_every_table_is_listed_and_no_key_has_two_tables():
    declared = set()
    for path in ROOT.rglob("*.py"):
        for name in re.findall(r"^(\w+) = Table\(", path.read_text(), re.MULTILINE):
            module = import_module(".".join(path.relative_to(ROOT.parent).with_suffix("").parts))
            declared.add(getattr(module, name))
    assert declared == set(TABLES)
    for table in TABLES:
        assert [other for other in TABLES if other.owns(table.prefix)] == [table]


def test_a_split_gives_each_record_to_the_same_sides_as_released():
    split = Split("1", "nantes", 7, {"x": None}, {"h1": None}, "h1", "x", "", names={"x", "x+disk"})
    sides, found = [Side(TABLES, {}, split, moves=moves) for moves in (False, True)], {}
    for table in {*TABLES} - DIVIDERS.keys():
        name = "any/x/" if table.prefix in ("backup/state/", "undo-checkpoint/") else "x"
        record = Record(table.key(name if table.prefix.endswith("/") else ""), b"1", 1)
        found[table.prefix] = tuple(side.value_of(record) == b"1" for side in sides)
    assert found == {prefix: fate for fate, prefixes in FATES.items() for prefix in prefixes.split()}


def test_a_removal_deletes_all_records_of_the_host_although_each_write_conflicts_once():
    host, owned = Host(), [table for table in TABLES if table.owner is Owner.HOST]
    values = {table.key(node): Named("key", "", ("1f",)) for table in owned for node in ("h2", "h20")}
    values[NUMBERS.prefix] = Numbers({"h2": (1,), "h20": (2,)})
    for key, value in values.items():
        host.answer(write(key, value, 0))
    values["member/h2"] = Named("renewed key", "", ("1f", "2f"))

    async def contended(request):
        if (key := getattr(request(1), "key", "")) in values:
            host.answer(write(key, values.pop(key), 1))
        return host.answer(request)

    asyncio.run(Roster(contended, TABLES).remove("h2", "h1", 7.0))
    left = host.store.records
    assert left.keys() == {"host/h2", "removed/h2", NUMBERS.prefix, *(table.key("h20") for table in owned)}
    assert left["host/h2"].value == b""
    assert [*NUMBERS.value(left[NUMBERS.prefix]).hosts] == ["h20"]
    assert REMOVED.value(left["removed/h2"]).serials == ("1f", "2f")


def test_the_removal_of_a_host_gives_advice_for_every_secret_table(capsys):
    secrets = {table.prefix: " ".join(table.secrets) for table in TABLES if table.secrets}
    assert secrets.keys() == ADVICE.keys()
    print_exposed_secrets(Mock(call=Mock(side_effect=Unreachable("no quorum"))), "h2")
    printed = capsys.readouterr().err
    for prefix, advice in ADVICE.items():
        assert advice in secrets[prefix]
        assert printed.count(advice) == 1


def test_an_update_keeps_concurrent_changes_and_gives_up_under_constant_contention():
    host, rival_values = Host(), [10]

    def increment(count):
        if rival_values:
            record = host.store.records.get("count/a")
            host.answer(write("count/a", rival_values.pop(), record.version if record else 0))
        return (count or 0) + 1

    asyncio.run(COUNTS.put(host, "ab", 7))
    assert asyncio.run(COUNTS.update(host, "a", increment)) == 11
    assert asyncio.run(COUNTS.values(host)) == [11, 7]
    rival_values.extend(range(100))
    with pytest.raises(Refused, match="count/a"):
        asyncio.run(COUNTS.update(host, "a", increment))


def test_a_swap_tries_five_times_and_can_decline_to_write():
    host, seen = Host(), []

    def lose_race(count):
        host.answer(write("count/a", len(seen), len(seen)))
        seen.append(count)
        return -1

    with pytest.raises(Refused, match="crowded"):
        asyncio.run(compare_and_swap(host, "count/a", int, lose_race, contended=Refused("crowded")))
    assert seen == [None, 0, 1, 2, 3]
    asyncio.run(compare_and_swap(host, "count/a", int, lambda _: NO_WRITE))
    assert asyncio.run(overwrite(host, "count/a", 9, version=0)) == 6


def test_a_write_whose_answer_is_lost_is_not_repeated():
    host = Host()

    async def lossy(request):
        reply = host.answer(request)
        if hasattr(request(1), "value"):
            raise Unreachable("no answer")
        return reply

    with pytest.raises(Unreachable):
        asyncio.run(COUNTS.update(lossy, "a", lambda count: (count or 0) + 1))
    assert asyncio.run(COUNTS.get(host, "a")) == 1


def test_renewals_outlast_an_outage_and_end_with_a_release():
    ttls_s, renewed_twice = [], asyncio.Event()

    async def outage(request):
        ttls_s.append(request(1).ttl_s)
        if len(ttls_s) == 2:
            renewed_twice.set()
        raise Unreachable("no answer")

    async def story():
        async with renewing(outage, COUNTS.lease("h1", 0.001, "a")):
            await asyncio.wait_for(renewed_twice.wait(), 30)

    asyncio.run(story())
    assert (ttls_s[:2], ttls_s[-1]) == ([0.001, 0.001], 0.0)


def test_a_damaged_record_is_named_and_can_be_deleted():
    host = Host()
    asyncio.run(put(host, "count/a", b"{"))
    with pytest.raises(Unreachable, match="count/a"):
        asyncio.run(COUNTS.get(host, "a"))
    asyncio.run(COUNTS.delete(host, "a"))
    assert asyncio.run(COUNTS.get(host, "a")) is None


def test_a_lease_has_one_holder_until_its_release_or_expiry():
    host, first, second = Host(), COUNTS.lease("h1", 30.0, "a"), COUNTS.lease("h2", 30.0, "a")

    async def story():
        assert not (await first.acquire(host)).ok
        assert (await first.acquire(host, create=0)).ok
        refusal = await second.acquire(host, create=0)
        assert (refusal.ok, refusal.records[0].holder) == (False, "h1")
        await first.release(host)
        assert (await second.acquire(host)).ok
        host.now_s = 60.0
        assert (await first.acquire(host)).ok

    asyncio.run(story())
