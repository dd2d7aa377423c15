"""Which changes of the shared settings a cell accepts, and seeded histories of faults."""

import asyncio
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from lucos.access.records import ACCESS, NO_ROLE, Access, User, digest
from lucos.access.signatures import token_signer
from lucos.actors.simulated.registry import SimulatedRegistryStore
from lucos.agent.tables import TABLES
from lucos.api import requests
from lucos.api.auth.signing import Signer, public_key_of
from lucos.api.web import Role, TokenRow
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.control.context import Caller, Context
from lucos.control.federation.directory import Directory
from lucos.environments.accounts import ACCOUNTS, Account, Quota
from lucos.registry.encoding import write
from lucos.registry.table import Scope
from lucos.sites.shared import entries, log, operations, replication
from lucos.sites.shared.log import Log, edited, first_log
from lucos.sites.shared.projection import PROJECTIONS, project
from lucos.sites.shared.replica import Copy, follow, offer_for, order
from lucos.sites.shared.store import SHARED_COPY, CopyCache, amend_copy

NOW_S, DAY_S = 1.8e9, 86_400
ROOT, ANNA, VERA = token_signer("luc_root"), Signer(b"a" * 32, "anna"), Signer(b"v" * 32, "vera")
USERS = {
    "anna": User(Role.GOVERN, "hash", public_key=public_key_of(ANNA.seed)),
    "vera": User(Role.LOOK, "hash", public_key=public_key_of(VERA.seed)),
}
TOKEN = TokenRow("root", Role.GOVERN, "", "root", NOW_S, NOW_S + DAY_S)
FIRST = Copy(first_log(entries.of_access(Access(USERS).with_token("luc_root", TOKEN)), "paris", NOW_S))


def user(name, **fields):
    return entries.encoded(entries.USER, {name: replace(USERS.get(name, User(Role.LOOK)), **fields)})


def proposed(copy, edits, signer=ROOT, promote=""):
    return copy.log.propose(edited(copy.log.entries, edits), " ".join(edits), signer, NOW_S, promote)


def changed(copy, edits, signer=ROOT, promote=""):
    return order(copy, proposed(copy, edits, signer, promote), promote or copy.log.head.primary, NOW_S)


def unchecked(copy, signed):
    return Copy(Log(copy.log.base, (*copy.log.changes, signed)))


def pulled(copy, source, now_s=NOW_S):
    return follow(copy, offer_for(source.log, copy.log.head), {source.log.head.primary}, now_s)


def test_each_shared_table_has_a_projection():
    assert {table for table in TABLES if table.scope is Scope.CLUSTER} == PROJECTIONS.keys()


@pytest.mark.parametrize(
    ("edits", "signer", "promote"),
    [
        (user("eve"), token_signer("luc_unknown"), ""),
        (user("eve"), Signer(b"e" * 32, "anna"), ""),
        (user("vera", role=Role.GOVERN), VERA, ""),
        (user("anna", password_hash="other"), VERA, ""),
        (user("vera", stamp="x") | user("eve"), VERA, ""),
        (user("vera", stamp="x" * 1000), VERA, ""),
        (user("vera", stamp="x"), VERA, "lyon"),
        ({"user/eve": "no JSON"}, ROOT, ""),
    ],
)
def test_a_bad_change_is_refused_by_the_primary_and_also_from_the_primary(edits, signer, promote):
    with pytest.raises(Refused):
        changed(FIRST, edits, signer, promote)
    copy, why = pulled(FIRST, unchecked(FIRST, proposed(FIRST, edits, signer, promote)))
    assert copy == FIRST
    assert "change 2 is rejected" in why


@pytest.mark.parametrize("signer", [ROOT, VERA])
def test_other_entries_cannot_ride_on_a_valid_change(signer):
    altered = Copy(replace(FIRST.log, base=FIRST.log.base | user("eve")))
    signed = proposed(altered if signer is VERA else FIRST, user("vera", stamp="x"), signer)
    offer = offer_for(unchecked(altered, signed).log, FIRST.log.head._replace(id=""))
    copy, why = follow(FIRST, offer, {"paris"}, NOW_S)
    assert copy == FIRST
    assert why


def test_a_password_change_comes_from_the_primary_or_before_a_change_by_an_admin():
    paris = changed(FIRST, user("vera", password_hash="new"), VERA)
    assert pulled(FIRST, paris) == (paris, "")
    assert follow(FIRST, offer_for(paris.log, FIRST.log.head), {"nice"}, NOW_S) == (FIRST, "")
    paris = changed(paris, user("bob"))
    assert follow(FIRST, offer_for(paris.log, FIRST.log.head), {"nice"}, NOW_S) == (paris, "")


def test_a_cell_catches_up_after_a_week_with_more_changes_than_are_kept():
    paris = FIRST
    for number in range(log.CHANGES_MAX + 5):
        paris = changed(paris, user("bob", stamp=str(number)))
    assert len(paris.log.changes) == log.CHANGES_MAX
    assert pulled(FIRST, paris, NOW_S + 7 * DAY_S) == (paris, "")
    assert "expired" in pulled(FIRST, paris, NOW_S + 40 * DAY_S)[1]


def test_the_time_of_a_cut_does_not_count_against_a_credential():
    paris, now_s = changed(FIRST, {"user/anna": None}), NOW_S + 400 * DAY_S
    offer = offer_for(paris.log, FIRST.log.head)
    assert follow(FIRST, offer, (), now_s, {"paris": NOW_S}) == (paris, "")
    assert "expired" in follow(FIRST, offer, (), now_s, {"paris": now_s, "nice": NOW_S})[1]


def rotated(copy, old, new):
    """The admin token `new` is created by `old`, and then revokes `old`."""
    copy = changed(copy, entries.of_access(Access().with_token(new, TOKEN)), token_signer(old))
    return changed(copy, {f"token/{digest(old)}": None}, token_signer(new))


def met(copy, source):
    return follow(copy, offer_for(source.log, log.START), (), NOW_S)[0]


def test_a_cell_catches_up_over_rotations_that_are_no_longer_kept(monkeypatch):
    monkeypatch.setattr(log, "CHANGES_MAX", 3)
    paris = rotated(rotated(FIRST, "luc_root", "luc_2"), "luc_2", "luc_3")
    for number in range(3):
        paris = changed(paris, user("bob", stamp=str(number)), token_signer("luc_3"))
    assert pulled(FIRST, paris) == (paris, "")
    assert pulled(FIRST, Copy(replace(paris.log, grants=paris.log.grants[1:])))[0] == FIRST


def test_a_promotion_yields_only_to_the_revocation_of_its_signer_by_an_admin_who_still_counts():
    paris, lyon = rotated(FIRST, "luc_root", "luc_2"), changed(FIRST, {}, promote="lyon")
    assert met(paris, lyon) == paris
    assert (met(lyon, paris).log, len(met(lyon, paris).lost)) == (paris.log, 1)
    assert met(lyon, changed(FIRST, user("bob"))) == lyon
    for stays in (changed(lyon, user("bob"), ANNA), rotated(lyon, "luc_root", "luc_3")):
        assert met(stays, paris) == stays


def test_a_removed_admin_cannot_return_by_a_promotion_from_an_older_copy():
    paris, lyon = changed(FIRST, {"user/anna": None}), changed(FIRST, {}, ANNA, "lyon")
    assert pulled(paris, lyon)[0] == paris
    paris, why = pulled(paris, changed(lyon, user("bob")))
    assert (why, paris.log.head.primary, paris.lost) == ("", "lyon", ("change 2 of paris: user/anna",))
    assert entries.access_in(paris.log.entries, paris.revoked).users["anna"].role == NO_ROLE


@pytest.mark.parametrize(
    ("lost", "meanwhile", "revoked"),
    [
        (user("anna", role=Role.LOOK), {}, ("user/anna",)),
        (user("anna", password_hash="new"), {}, ("user/anna",)),
        (user("anna", password_hash="new"), user("anna", password_hash="also new"), ()),
        (user("vera", role=Role.GOVERN), {}, ()),
    ],
)
def test_a_lost_demotion_or_password_change_blocks_the_user(lost, meanwhile, revoked):
    paris, _ = pulled(changed(FIRST, lost), changed(FIRST, meanwhile, promote="lyon"))
    assert (paris.log.head.primary, paris.revoked) == ("lyon", revoked)


def test_a_locally_revoked_admin_changes_nothing_through_the_primary():
    lyon, paris = replace(FIRST, revoked=("user/anna",)), changed(FIRST, user("eve"), ANNA)
    assert pulled(lyon, paris)[0] == lyon
    paris = changed(changed(paris, {"user/anna": None}), user("anna"))
    assert pulled(lyon, paris) == (paris, "")


def test_the_primary_refuses_a_lockout_a_wrong_clock_and_excess():
    with pytest.raises(Refused, match="no admin would be left"):
        changed(FIRST, {"user/anna": None, f"token/{digest('luc_root')}": None})
    with pytest.raises(Refused, match="clock"):
        order(FIRST, proposed(FIRST, {}), "paris", NOW_S + 3600)
    with pytest.raises(Refused, match="at most 256 KiB"):
        changed(FIRST, {"later": "x" * 300_000})
    copy = FIRST
    for number in range(4):
        copy = changed(copy, {f"later/{number}": "x" * 200_000})
    with pytest.raises(Refused, match="would exceed"):
        changed(copy, {"later": "x" * 200_000})
    assert log.size_bytes(copy) < 1.2 * 2**20


class Crash(Exception):
    pass


class Site:
    """An agent with a simulated registry and link. Any request can be delayed, fail, or end in a crash."""

    def __init__(self, name, cells, random):
        self.name = self.node = name
        self.cells, self.random = cells, random
        self.runtime = self.sites = self
        self.directory = Directory(name, "paris", {})
        self.events = SimpleNamespace(record=lambda _: None)
        self.store, self.handlers, self.cut, self.fault_rate = SimulatedRegistryStore(), {}, False, 0.0
        self.copy = FIRST
        self.store.answer(name, write(SHARED_COPY.prefix, FIRST, 0)(1), 0.0)
        replication.serve(self, CopyCache(self))

    async def hazard(self):
        for _ in range(self.random.choice((0, 0, 0, 1, 1, 9))):
            await asyncio.sleep(0)
        if self.random.random() < self.fault_rate:
            raise self.random.choice((Crash(), Unreachable("no answer")))

    async def ask(self, _to, question, _timeout_s):
        await self.hazard()
        reply = self.store.answer(self.name, request := question(1), 0.0)
        if reply.ok and getattr(request, "key", "") == SHARED_COPY.prefix:
            before, self.copy = self.copy, msgspec.json.decode(request.value, type=Copy)
            assert self.copy.log.head >= before.log.head
        await self.hazard()
        return reply

    @property
    def others(self):
        return sorted(self.cells.keys() - {self.name})

    def answer(self, service, kind, handler):
        self.handlers[service] = kind, handler

    async def call(self, cell, service, request, kind, _timeout_s):
        if not (self.cut or self.cells[cell].cut):
            with suppress(Crash):
                takes, handler = self.cells[cell].handlers[service]
                result = await handler(self.name, msgspec.convert(msgspec.to_builtins(request), takes))
                await self.hazard()
                return msgspec.convert(msgspec.to_builtins(result), kind)
        raise Unreachable("cut")

    def deliver(self, *_):
        pass

    async def refresh(self, *_):
        pass

    set_primary = emit = refresh

    async def contact(self, cell):
        await replication.reconcile(self, cell, await replication.head_of(self, cell))


async def history(seed):
    """Returns the number of confirmed changes, and how many of them a promotion has lost."""
    random, cells, confirmed, refused = Random(seed), {}, set(), set()
    cells |= {name: Site(name, cells, random) for name in ("paris", "lyon", "nice")}
    promotes = seed % 3 > 0

    async def act(name):
        site, other = random.sample([*cells.values()], 2)
        site.fault_rate, dice = random.choice((0.0, 0.04)), random.random()
        try:
            if dice < 0.4:
                new = user(name) | entries.of_accounts([Account(name, 1.0, Quota())])
                await replication.submit(site, random.choice((ROOT, ANNA)), name, lambda old: old | new)
                confirmed.add(name)
            elif dice < 0.5:
                await replication.submit(site, VERA, "password", lambda old: old | user("vera", stamp=name))
            elif dice < 0.65:
                site.cut = not site.cut
            elif dice < 0.75 and promotes:
                context = Context(site, Caller("root", signer=ROOT), site.emit)
                await operations.promote_site(context, requests.PromoteSite(force=True))
            else:
                await site.contact(other.name)
        except (Crash, LucError) as error:
            if "nothing has changed" in getattr(error, "hint", ""):
                refused.add(name)

    for step in range(12):
        await asyncio.gather(*(act(f"u{step}-{each}") for each in range(random.randint(1, 3))))
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
    for site in cells.values():
        site.cut, site.fault_rate = False, 0.0
    for site in [*cells.values()] * 2:
        for other in sorted(cells.keys() - {site.name}):
            await site.contact(other)
        await replication.apply(site)

    assert len({site.copy.log.head for site in cells.values()}) == 1
    for site in cells.values():
        added = (await ACCESS.get(site)).users.keys() - USERS
        assert added == {account.owner for account in await ACCOUNTS.values(site)}
        assert await ACCESS.get(site) == entries.access_in(cells["paris"].copy.log.entries)
        assert not site.copy.troubles
    reported = {line.rpartition(": ")[2] for site in cells.values() for line in site.copy.lost}
    assert confirmed - added <= reported
    assert not refused & added
    assert promotes or not reported
    return len(confirmed), len(confirmed - added)


@pytest.mark.parametrize("seeds", [9, pytest.param(100, marks=pytest.mark.slow)])
def test_cells_agree_after_cuts_crashes_and_promotions_and_report_each_loss(seeds, monkeypatch):
    monkeypatch.setattr(replication, "rng", lambda: SimpleNamespace(uniform=lambda *_: 0.0))
    for module in (replication, operations):
        monkeypatch.setattr(module, "unix_s", lambda: NOW_S)
    confirmed, lost = map(sum, zip(*(asyncio.run(history(seed)) for seed in range(seeds)), strict=True))
    print(f"{seeds} histories, {confirmed} confirmed changes, {lost} lost and reported")
    assert confirmed > lost > 0


def test_a_slow_host_does_not_bring_back_a_removed_user():
    site, written = Site("paris", {}, Random(0)), []

    async def slow_host(question):
        is_write = getattr(question(1), "key", "") == ACCESS.prefix
        if is_write and not written:
            await amend_copy(site, lambda copy: changed(copy, {"user/bob": None}))
            await project(site)
        reply = await site.ask("", question, 0.0)
        if is_write:
            written.append("bob" in (await ACCESS.get(site)).users)
        return reply

    async def story():
        await project(site)
        await amend_copy(site, lambda copy: changed(copy, user("bob")))
        await project(slow_host)

    asyncio.run(story())
    assert written == [False, False]
