"""VEs that span paris and lyon, operated with `luc` in paris."""

import asyncio
import json
import re
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from lucos.access.records import ACCESS
from lucos.access.signatures import token_signer
from lucos.agent.catalog import answer
from lucos.agent.web.gate import PERMISSIONS, described
from lucos.api import requests
from lucos.api.diskstream import import_image
from lucos.api.web import Role
from lucos.backups.operations.restore import restore
from lucos.cli.main import main
from lucos.common.errors import AlreadyExists, Forbidden, Refused, UnknownObject, Unreachable
from lucos.control.context import Caller, Context
from lucos.environments.records.spans import SPANS, begin_move, end_move, shared_with
from lucos.environments.records.ves import VES
from lucos.environments.workflows.remove import only
from lucos.hypervisors.simulated.host import Disk
from lucos.model.vefile import VeFile
from lucos.sites.handover.admission import offer_for
from lucos.sites.spans import coordinator, files
from lucos.sites.spans.lost_parts import SERVICE
from lucos.sites.spans.records import LOSSES
from lucos.volumes.records import DISKS
from support.cells.served import served_cells
from support.web.owners import add_image

BOTH = 'sites = ["paris", "lyon"]'


class Story:
    def __init__(self, cells, folder, capfd):
        self.cells, self.net, self.run, self._folder, self._capfd = cells, cells.net, cells.run, folder, capfd

    def luc(self, line, *, fails=False, at="paris"):
        with pytest.raises(SystemExit) as end:
            main([*line.split(), "--socket", str(self.net[at].socket)])
        out, err = self._capfd.readouterr()
        assert bool(end.value.code) == fails, out + err
        assert "internal error" not in out + err
        return json.loads(out) if "json" in line else " ".join((out + err).split())

    def file(self, sites=BOTH, more="", **vms):
        text = f'[ve]\nname = "shop"\nimage = "mini"\n{sites}\n[network]\n'
        for name, site in (vms or {"web": "", "db": "lyon"}).items():
            text += f'[[vm]]\nname = "{name}"\nmemory_mib = 64\n' + f'site = "{site}"\n' * bool(site)
        (path := self._folder / "shop.luc").write_text(text + more)
        return path

    def vms(self, field="state"):
        """By SITE/VM, as each site reports them."""
        rows = {site: self.luc("ps -a --local --format json", at=site) for site in self.net}
        return {f"{site}/{row['id'][5:]}": row[field] for site in rows for row in rows[site]}

    def span(self, site="paris"):
        return self.run(SPANS.get(self.net[site], "shop"))

    def begin_move(self, vm):
        span = self.span()
        for site, peer in (span.members, span.members[::-1]):
            self.run(begin_move(self.net[site], vm, span.id, span.revision, peer))

    def hand_over(self, vm):
        """Move the records of a VM from paris to lyon."""
        self.luc(f"stop {vm}")
        self.begin_move(vm)
        (paris, lyon), spec = self.net.values(), self.span().spec(vm)
        for disk in spec.disks:
            self.run(DISKS.put(lyon, disk.name, self.run(DISKS.get(paris, disk.name))))
            self.run(DISKS.delete(paris, disk.name))
        self.run(VES.update(paris, "shop", lambda ve: only(ve, {each.id for each in ve.vms} - {vm})))
        self.run(VES.update(lyon, "shop", lambda ve: replace(ve, vms=(*ve.vms, spec), off=(*ve.off, vm))))
        for agent in self.net.values():
            self.run(end_move(agent, vm))


@pytest.fixture
def story(tmp_path_factory, capfd, monkeypatch):
    monkeypatch.setattr("lucos.agent.operations.access.other_sites.ANSWER_S", 60.0)
    monkeypatch.setattr("lucos.sites.exchange.FRESH_AGE_S", 0.0)
    monkeypatch.setattr("lucos.sites.names.routing.LOOKUP_S", 60.0)
    monkeypatch.setattr("lucos.sites.spans.coordinator.PROBE_S", 60.0)
    with served_cells(folder := tmp_path_factory.mktemp("span")) as cells:
        cells.lyon.call(requests.SiteLogin(cells.token))
        yield Story(cells, folder, capfd)


@pytest.mark.slow
def test_set_reaches_all_sites_and_undoes_nothing(story):
    story.luc(f"run {story.file(sites='', web='')}")
    story.luc("ve add-site shop lyon")
    assert BOTH in story.luc("info shop --file")
    story.luc(f"apply {story.file()} --yes")
    story.luc("stop shop.db")
    story.luc("set shop.db --memory 128m --protect --publish 80")
    assert story.luc("ps --local --format json", at="lyon") == []
    assert "is protected" in story.luc("rm shop --yes", fails=True)
    assert "is protected" in story.luc(f"apply {story.file(web='')} --yes", fails=True)
    story.luc("disk create data --size 1", at="lyon")
    story.luc("disk attach data shop.db", at="lyon")
    story.luc("set shop.web --notes b --publish 81")
    story.luc("set shop.db --cpu 2")
    assert story.vms("cpu")["lyon/db"] == 2
    assert "disk data" in story.luc("set shop.db")
    story.luc("set shop.db --no-protect", at="lyon")
    story.luc("set shop.web --notes a")
    assert all(text in story.luc("set shop.db") for text in ("disk data", "128 MiB", "port 80"))
    story.luc("rm shop --yes")


@pytest.mark.slow
def test_a_spanning_ve_gains_and_loses_its_network(story, monkeypatch):
    def file(network=""):
        (path := story.file()).write_text(path.read_text().replace("[network]", network))
        return path

    def networks():
        return [story.run(VES.get(agent, "shop")).network for agent in story.net.values()]

    async def only_in_lyon(context, name, steps):
        await coordinator.act_on_each(context, name, {"lyon": steps["lyon"]})
        raise Refused("interrupted")

    story.luc(f"run {file()}")
    routed = file("[network]\nuplink = true")
    assert "concerns all sites" in story.luc(f"--site lyon apply {routed} --yes", fails=True)
    assert "shop.db" in story.luc(f"plan {routed}")
    with monkeypatch.context() as patch:
        patch.setattr(files, "act_on_each", only_in_lyon)
        story.luc(f"apply {routed} --yes", fails=True)
    missing, gained = networks()
    story.luc(f"apply {routed} --yes")
    assert (missing, networks(), gained.mtu) == (None, [gained, gained], 1370)

    story.luc("stop shop.web")
    assert "luc stop shop first" in story.luc(f"apply {file()} --yes", fails=True)
    story.luc("stop shop")
    story.luc(f"apply {file()} --yes")
    assert networks() == [None, None]
    assert story.vms() == {"paris/web": "running", "lyon/db": "running"}


def test_one_ve_runs_changes_stops_and_ends_in_two_sites(story):
    assert "lyon/shop.db" in story.luc(f"run {story.file()}")
    assert story.vms() == {"paris/web": "running", "lyon/db": "running"}
    assert story.span() == story.span("lyon")
    assert "exists already" in story.luc(f"run {story.file()}", fails=True)
    assert "nothing to do" in story.luc(f"plan {story.file()}")
    assert "lyon/shop.db" in story.luc("ps shop")
    assert "lyon" in story.luc("info shop")

    before = story.vms("address")
    assert "paris/h1" in story.luc(f"apply {story.file(new='lyon', db='paris', api='')} --yes", at="lyon")
    after = story.vms("address")
    assert after.keys() == {"lyon/new", "lyon/db", "paris/api"}
    assert after["lyon/db"] == before["lyon/db"]
    assert len({*before.values(), *after.values()}) == 4

    story.luc("stop shop")
    assert {*story.vms().values()} == {"stopped"}
    story.luc("start shop.db")
    assert story.vms() == {"lyon/db": "running", "lyon/new": "stopped", "paris/api": "stopped"}
    story.luc("start shop")
    assert {*story.vms().values()} == {"running"}
    story.luc("rm shop --yes")
    assert (story.vms(), story.span(), story.span("lyon")) == ({}, None, None)


@pytest.mark.slow
def test_each_part_keeps_its_vms_stopped_or_their_changes_pending(story):
    story.luc(f"run {(file := story.file())}")
    story.luc("stop shop.db")
    file.write_text(file.read_text().replace("64", "128"))
    assert "until luc reboot shop.web" in story.luc(f"apply {file} --yes --keep-stopped")
    assert story.vms() == {"paris/web": "running", "lyon/db": "stopped"}
    assert story.vms("memory_mib") == {"paris/web": 64, "lyon/db": 128}
    assert "nothing to do" in story.luc(f"plan {file} --keep-stopped")
    with pytest.raises(Refused, match="has changed since"):
        story.run(offer_for(story.net["paris"], Mock(vm="shop.web", along=()), "lyon"))
    story.luc("reboot shop.web")
    assert story.vms("memory_mib")["paris/web"] == 128


@pytest.mark.slow
def test_a_cut_blocks_changes_of_the_whole_and_leaves_each_part_operable(story):
    story.luc(f"run {story.file()}")
    with story.cells.lyon_cut():
        assert "failed for 1 of 2 VMs, lyon/shop" in story.luc("stop shop", fails=True)
        assert story.vms() == {"paris/web": "stopped", "lyon/db": "running"}
        story.luc("start shop", fails=True)
        for line in ("rm shop --yes", f"apply {story.file(web='')} --yes"):
            assert "nothing was changed" in story.luc(line, fails=True)
        assert "unreachable" in story.luc("stop shop.db", fails=True)
        assert "concerns all sites" in story.luc(f"--site paris apply {story.file(web='')} --yes", fails=True)
        story.luc("stop lyon/shop", at="lyon")
        assert story.vms() == {"paris/web": "running", "lyon/db": "stopped"}
        larger = story.file(more="cpu = 2")
        story.luc(f"--site lyon apply {larger} --yes", at="lyon")
        assert story.vms("cpu") == {"paris/web": 1, "lyon/db": 2}
    story.luc(f"apply {larger} --yes")
    assert story.span().spec("shop.db").cpu == 2


@pytest.mark.slow
@pytest.mark.parametrize("answered", [False, True], ids=["request lost", "answer lost"])
@pytest.mark.parametrize("step", [1, 2, 3])
def test_a_change_that_a_cut_interrupts_says_so_and_resumes(story, monkeypatch, step, answered):
    call_site, changes = coordinator.call_site, []

    async def lossy(context, site, request, silence_s):
        if not isinstance(request, requests.GetPart | requests.PlanPart) and "dry_run" not in request.args:
            changes.append(request)
            if len(changes) == step:
                if answered:
                    await call_site(context, site, request)
                story.net.cut(site)
        return await call_site(context, site, request, silence_s)

    monkeypatch.setattr(coordinator, "call_site", lossy)
    for line, left in ((f"apply {story.file()} --yes", ["paris/web", "lyon/db"]), ("rm shop --yes", [])):
        changes.clear()
        assert f"luc {line.split()[0]}" in story.luc(line, fails=True)
        assert "unfinished" in story.luc("info shop")
        with pytest.raises(Refused, match="has not finished"):
            story.begin_move("shop.web")
        if left:
            assert ("paris/web" in story.vms()) == (step == 3)
            story.luc(f"--site paris {line}")
        story.net.heal("lyon")
        story.luc(line)
        assert story.vms() == dict.fromkeys(left, "running")
        assert story.span() == story.span("lyon")
    assert story.span() is None


@pytest.mark.slow
def test_nothing_recreates_a_vm_that_has_left_or_is_leaving(story):
    file = story.file("", '[[disk]]\nname = "data"\nvm = "web"\nsize_gib = 1', web="")
    story.luc(f"run {file}")
    story.luc("checkpoint create shop")
    story.luc("checkpoint restore shop --yes")
    story.luc("ve add-site shop lyon")
    story.luc("checkpoint restore paris/shop --yes")
    with pytest.raises(Forbidden):
        story.run(shared_with(story.net["lyon"], "shop", story.span().id, "nantes"))
    story.begin_move("shop.web")
    for line in (f"apply {file}", "rm shop", "checkpoint restore paris/shop"):
        assert "is migrating" in story.luc(f"{line} --yes", fails=True)
    story.hand_over("shop.web")
    assert "have left this site" in story.luc("checkpoint restore paris/shop --yes", fails=True)
    assert "has joined or left" in story.luc("trash restore ve paris/shop --yes", fails=True)
    story.luc("start paris/shop")
    assert [ran.vm for ran in story.cells.paris.call(requests.Exec("shop", "id"))] == ["shop.web"]
    story.luc(f"apply {file} --yes")
    assert story.vms() == {"lyon/web": "running"}
    story.luc("ve drop-site shop paris", at="lyon")
    assert story.run(VES.get(story.net["paris"], "shop")) is None
    story.luc("checkpoint restore shop --yes", fails=True)
    story.luc("trash restore ve shop --yes", fails=True)
    assert story.vms() == {"lyon/web": "running"}


@pytest.mark.slow
def test_the_trash_returns_a_vm_unless_apply_may_have_replaced_it(story):
    story.luc(f"run {story.file()}")
    story.luc("rm shop --yes")
    for site in story.net:
        story.luc(f"--site {site} trash restore ve shop --yes")
    story.luc(f"apply {story.file()} --yes")
    story.luc("rm shop.web --yes")
    story.luc("trash restore ve shop --yes")
    assert story.vms() == {"paris/web": "running", "lyon/db": "running"}
    story.luc("rm shop.web --yes")
    story.luc(f"apply {story.file(web='lyon', db='lyon')} --yes")
    assert "may have its VMs" in story.luc("trash restore ve shop --yes", fails=True)
    assert story.vms().keys() == {"lyon/web", "lyon/db"}


@pytest.mark.slow
def test_a_lost_site_is_dropped_and_returns_only_without_duplicates(story):
    story.luc(f"run {story.file()}")
    assert "still has shop.db" in story.luc("ve drop-site shop lyon --lost", fails=True)
    with story.cells.lyon_cut():
        assert "--lost" in story.luc("ve drop-site shop lyon", fails=True)
        story.luc("ve drop-site shop lyon --lost")
        story.luc(f"apply {story.file('', web='', db='')} --yes")
        paris = story.net["paris"]
        (signed,) = story.run(LOSSES.values(paris))
    story.run(story.net.exchange())
    assert story.vms() == {"paris/web": "running", "paris/db": "running", "lyon/db": "stopped"}
    story.luc("start lyon/shop")
    story.run(paris.sites.call("lyon", SERVICE, signed, bool))
    unsigned = replace(signed, loss=replace(signed.loss, time_s=signed.loss.time_s + 1))
    with pytest.raises(Refused):
        story.run(paris.sites.call("lyon", SERVICE, unsigned, bool))
    assert story.vms()["lyon/db"] == "running"
    assert "paris has dropped lyon" in story.luc("stop shop", at="lyon", fails=True)
    assert "one name or address" in story.luc("ve add-site shop lyon", fails=True)
    story.luc("rm lyon/shop.db --yes")
    story.luc("ve add-site shop lyon")
    assert story.span() == story.span("lyon")


@pytest.mark.slow
@pytest.mark.parametrize("mutual", [False, True])
def test_a_dropped_site_that_only_calls_out_stops_its_part(story, mutual):
    story.luc(f"run {story.file()}")
    story.net.one_way = {("paris", "lyon")}
    story.run(story.net.exchange())
    assert "has called" in story.luc("ve drop-site shop lyon --lost", fails=True)
    with story.cells.lyon_cut():
        story.luc("ve drop-site shop lyon --lost")
        story.luc(f"apply {story.file('', web='', db='')} --yes")
        if mutual:
            story.luc("ve drop-site shop paris --lost", at="lyon")
    for _ in range(2):
        assert story.vms() == {"paris/web": "running", "paris/db": "running", "lyon/db": "stopped"}
        story.net.one_way = set()
        story.run(story.net.exchange())


@pytest.mark.slow
def test_rules_across_sites_hold_or_are_refused(story):
    def ruled(rule, **vms):
        return story.file(more=f'[constraints]\nplasma = "{rule}({{web, db}});"', **vms)

    assert "works within one site" in story.luc(f"run {ruled('gather')}", fails=True)
    assert "lyon: " in story.luc(f"run {ruled('spread', web='lyon', db='lyon')}", fails=True)
    assert (story.span(), story.span("lyon")) == (None, None)
    story.luc(f"run {ruled('spread')}")
    story.luc("rm shop.db --yes")
    story.luc(f"apply {ruled('gather', web='', db='')} --yes")
    with pytest.raises(Refused, match=r"keeps shop\.web in its site"):
        story.begin_move("shop.web")


@pytest.mark.slow
def test_refusals_change_nothing_and_keep_unrelated_ves_of_one_name(story):
    assert "not among the sites" in story.luc(f"run {story.file(web='nantes')}", fails=True)
    assert "no site" in story.luc(f"run {story.file(BOTH.replace('lyon', 'nice'), web='')}", fails=True)
    assert "cannot span" in story.luc(f"deploy {story.file()}", fails=True)
    story.luc(f"run {story.file('', web='')}", at="lyon")
    assert "both VEs are kept" in story.luc(f"run {story.file()}", fails=True)
    story.luc(f"run {story.file('', web='')}")
    assert "both VEs are kept" in story.luc("ve add-site shop lyon", fails=True)
    assert "lyon" not in story.luc("ps shop")
    story.luc("rm lyon/shop --yes")
    story.luc("site logout")
    assert "luc site login" in story.luc("ve add-site shop lyon", fails=True)
    assert (story.vms(), story.span(), story.span("lyon")) == ({"paris/web": "running"}, None, None)


@pytest.mark.slow
@pytest.mark.parametrize("image", ["debian", "debian@1"])
def test_a_member_gets_the_images_that_it_lacks(story, monkeypatch, image):
    async def check_image(name):
        await asyncio.to_thread(story.cells.lyon.call, requests.FindImage(name), answer_timeout_s=None)
        return {}

    monkeypatch.setattr(story.net["lyon"], "check_image", check_image)
    import_image(story.cells.paris, requests.ImportImage("debian", (2**30,)), [[(0, b"x" * 4096)]])
    story.net["paris"].cell.storage.store.add("debian", Disk("debian"))
    file = story.file()
    file.write_text(file.read_text().replace("mini", image))
    assert "image in lyon: none -> debian" in story.luc(f"plan {file}")
    assert not story.cells.lyon.call(requests.Images(), answer_timeout_s=None).images
    story.luc(f"run {file}")
    assert "nothing to do" in story.luc(f"plan {file}")


@pytest.mark.slow
def test_a_backup_is_not_restored_while_another_site_may_have_its_vms(story):
    story.luc(f"run {story.file()}")
    backup = story.run(VES.get(story.net["paris"], "shop"))
    story.hand_over("shop.web")
    story.luc("ve drop-site shop paris", at="lyon")
    root = Context(story.net["paris"], Caller.local(0), None)
    with pytest.raises(Refused, match="exists in lyon"):
        story.run(restore(root, None, Mock(disks=()), backup, "shop"))
    with story.cells.lyon_cut(), pytest.raises(Refused, match="lyon may have"):
        story.run(restore(root, None, Mock(disks=()), backup, "shop"))


@pytest.fixture
def anna(story):
    """Sends the requests of an owner with 2 CPUs in each site."""
    secret = re.search(r"luc_\w+", story.luc("token create anna --role operator"))[0]
    story.luc("quota set token:anna --cpus 4 --uplink --port 8080")
    story.run(story.net.exchange())
    caller = Caller("token:anna", None, PERMISSIONS[Role.OPERATE], "anna", signer=token_signer(secret))
    for agent in story.net.values():
        add_image(agent.config, "mini", tags=("shared",))

    def send(request, at="paris", step_in=""):
        member = described(caller, story.run(ACCESS.get(story.net[at])))
        context = Context(story.net[at], member, lambda _: asyncio.sleep(0))
        return story.run(coordinator.ask(context, step_in, request) if step_in else answer(context, request))

    return send


@pytest.mark.slow
def test_an_owner_runs_changes_and_removes_a_ve_within_the_share_of_each_site(story, anna):
    def file(cpu, **vms):
        more = f'cpu = {cpu}\n[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 1\n'
        more += '[[publish]]\nport = 8080\nto = "db"\n[cloud-init]\nuser = "anna"\n'
        return VeFile(story.file(more=more, **vms).read_text())

    with pytest.raises(Refused, match="2 CPUs in lyon"):
        anna(requests.Run(file=file(3)))
    assert (story.span(), story.span("lyon")) == (None, None)
    anna(requests.Plan(file=file(2)))
    anna(requests.Run(file=file(2)))
    larger = file(2, web="", api="", db="lyon")
    anna(requests.Apply(None, anna(requests.Plan(file=larger), "lyon").plan, file=larger), "lyon")
    assert story.vms("cpu") == {"paris/web": 1, "paris/api": 1, "lyon/db": 2}
    anna(requests.TagVe("shop", ("prod",)))
    assert anna(requests.Ves(("prod",)), "lyon")
    story.luc("give shop root")
    with pytest.raises(UnknownObject):
        anna(requests.Stop("shop.db"), "lyon")
    with pytest.raises(AlreadyExists):
        anna(requests.Run(file=larger))
    story.luc("give shop token:anna")
    anna(requests.Delete("shop"))
    assert (story.vms(), story.span(), story.span("lyon")) == ({}, None, None)
    with pytest.raises(Refused, match="the disk data is in lyon"):
        anna(requests.Run(file=file(1, db="")))


@pytest.mark.slow
def test_a_member_changes_a_spanning_ve_of_the_group(story, anna):
    anna(requests.Run(file=VeFile(story.file(web="").read_text())))
    for line in ("group add web --member token:anna", "quota set group:web", "give shop group:web"):
        story.luc(line)
    larger = VeFile(story.file(web="", db="lyon").read_text())
    anna(requests.Apply(None, anna(requests.Plan(file=larger)).plan, file=larger))
    assert story.vms("owner") == {"paris/web": "group:web", "lyon/db": "group:web"}
    anna(requests.Delete("shop"), "lyon")
    assert not story.vms()


@pytest.mark.slow
def test_a_site_checks_an_owners_ve_itself(story, anna):
    anna(requests.Run(file=VeFile(story.file("", web="").read_text())))
    assert anna(requests.AddSite("shop", "lyon")) == ["paris", "lyon"]
    whole = replace(story.span().ve, sites={"paris": ("shop.web",), "lyon": ()})
    with pytest.raises(Forbidden, match="lost"):
        anna(requests.DropSite("shop", "lyon", lost=True))
    anna(requests.DropSite("shop", "lyon"))
    with pytest.raises(Forbidden, match="only on a host"):
        anna(requests.RecordPart(whole), "lyon")
    add_image(story.net["lyon"].config, "private")
    (web,) = whole.vms
    for changes in (
        {"owner": "root"},
        {"vms": (replace(web, image="private"),)},
        {"vms": (replace(web, interface=replace(web.interface, network=77)),)},
        {"vms": (), "network": replace(whole.network, subnet="0.0.0.0/1")},
    ):
        with pytest.raises(Forbidden):
            anna(requests.RecordPart(replace(whole, **changes)), step_in="lyon")
    anna(requests.RecordPart(whole), step_in="lyon")


@pytest.mark.slow
def test_a_failed_start_is_rolled_back_only_for_a_new_ve(story):
    port = '[[publish]]\nport = 8080\nto = "db"\n'
    story.luc("launch mini blog --publish 8080", at="lyon")
    assert "rolled back in all" in story.luc(f"run {story.file(more=port)}", fails=True)
    assert (story.vms().keys(), story.span(), story.span("lyon")) == ({"lyon/blog"}, None, None)
    story.luc(f"run {story.file()}")
    story.luc("stop shop")
    assert "continues" in story.luc(f"run {story.file(more=port)}", fails=True)
    assert story.vms().keys() == {"lyon/blog", "paris/web", "lyon/db"}


@pytest.mark.slow
def test_of_two_concurrent_changes_only_one_creates_a_vm(story, monkeypatch):
    story.luc(f"run {story.file()}")
    act_on_each = files.act_on_each

    async def overtaken(*arguments):
        monkeypatch.setattr(files, "act_on_each", act_on_each)
        file, lyon = VeFile(story.file(web="", db="", new="lyon").read_text()), story.cells.lyon
        await asyncio.to_thread(
            lambda: lyon.call(
                requests.Apply(
                    None, lyon.call(requests.Plan(file=file), answer_timeout_s=None).plan, file=file
                ),
                answer_timeout_s=None,
            )
        )
        return await act_on_each(*arguments)

    monkeypatch.setattr(files, "act_on_each", overtaken)
    assert "another command" in story.luc(f"apply {story.file(web='', db='', new='')} --yes", fails=True)
    assert story.vms().keys() == {"paris/web", "lyon/db", "lyon/new"}


@pytest.mark.slow
def test_a_removed_site_is_dropped_during_a_move(story):
    story.luc(f"run {story.file()}")
    story.begin_move("shop.web")
    assert "drop-site shop lyon --lost" in story.luc("stop shop", fails=True)
    story.luc("site rm lyon --yes")
    assert "--lost" in story.luc("rm shop --yes", fails=True)
    story.luc("ve drop-site shop lyon --lost")
    assert story.span().members == ("paris",)


DATA = '[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 1\n'


def names_in_both(story):
    return sorted(row["id"] for row in story.luc("ps -a --format json"))


@pytest.mark.slow
def test_a_checkpoint_covers_all_parts_and_never_mixes_with_another(story):
    def checkpoints(at="paris"):
        return sorted((it["ve"], it["number"]) for it in story.luc("checkpoint ls shop --format json", at=at))

    story.luc(f"run {story.file(more=DATA)}")
    story.luc("checkpoint create lyon/shop")
    way_back = re.search(r"luc (checkpoint restore .*) goes back", story.luc("checkpoint create shop"))[1]
    with story.cells.lyon_cut():
        assert "lyon/shop" in story.luc("checkpoint create shop", fails=True)
        assert "leaves out lyon/shop" in story.luc("checkpoint ls shop")
        assert "nothing was changed" in story.luc("checkpoint restore shop --yes", fails=True)
    assert checkpoints() == [("lyon/shop", 1), ("paris/shop", 2), ("shop", 1)]
    assert ("shop", 2) in checkpoints("lyon")
    assert "of all its sites" in story.luc("checkpoint restore shop 2 --yes", fails=True)
    story.luc("set shop.db --protect")
    assert "is protected" in story.luc(f"{way_back} --yes", fails=True)
    assert not story.run(VES.get(story.net["paris"], "shop")).restored
    story.luc("set shop.db --no-protect")
    story.luc(f"{way_back} --yes")
    assert [story.run(VES.get(agent, "shop")).restored for agent in story.net.values()] == [1, 2]
    story.luc("clone shop then --checkpoint 1")
    story.luc("checkpoint rm shop 1 --yes")
    assert checkpoints() == [("lyon/shop", 1), ("paris/shop", 2)]


@pytest.mark.slow
def test_backups_commands_disks_and_tags_reach_the_other_part(story):
    assert "lyon/shop gets no backups" in story.luc(
        "run " + str(story.file(more=DATA + '[backup]\nevery = "6h"'))
    )
    assert "luc --site lyon backup target add" in story.luc("backup create shop", fails=True)
    assert "lyon/shop: the backup" in story.luc("ps shop")
    assert "backup of lyon/shop" in story.luc("info shop")
    assert "at the site lyon" in story.luc("disk resize data 2")
    for target, vms in {"shop": ["shop.web", "shop.db"], "db": ["shop.db"], "shop.d*": ["shop.db"]}.items():
        assert [ran.vm for ran in story.cells.paris.call(requests.Exec(target, "id"))] == vms
    both = ["shop.web", "shop.db"]
    assert [ran.vm for ran in story.cells.paris.call(requests.Exec("shop", "id", vms=(*both,)))] == both
    story.luc("ve tag shop prod")
    story.luc("checkpoint create --tag prod")
    assert [row["ve"] for row in story.luc("checkpoint ls shop --format json")] == ["shop"]
    story.luc("stop --tag prod")
    assert {*story.vms().values()} == {"stopped"}
    story.luc("start --tag prod")
    assert [row["vm"] for row in story.luc("kill --tag prod --yes --format json")] == both
    story.luc("rm --tag prod --yes")
    assert "shop" not in story.luc("--site lyon ve ls")


@pytest.mark.slow
def test_a_ve_with_only_local_vms_needs_neither_link_nor_login(story):
    story.luc(f"run {story.file(web='', old='')}")
    story.luc("site logout")
    with story.cells.lyon_cut():
        story.luc("rm shop.old --yes")
        for line in (
            "stop shop",
            "start shop",
            "set shop --cpu 2",
            "checkpoint create shop",
            "clone shop copy",
        ):
            assert "lyon" not in story.luc(line)
        assert "checkpoints in lyon are left out" in story.luc("checkpoint ls shop")
        assert "paris/old" not in story.vms()
        assert "shop leaves lyon" in story.luc(f"apply {story.file(web='', api='')} --yes")
        for line in (
            "rename shop store --yes",
            "give store root",
            "rm store --yes",
            f"run {story.file(web='')}",
        ):
            story.luc(line)
    assert story.span("lyon") is None
    story.cells.paris.call(requests.SiteLogin(story.cells.token))
    story.luc(f"apply {story.file(web='')} --yes")
    story.run(story.net.exchange())
    assert story.span() == story.span("lyon")
    story.luc("rename shop store --yes")
    assert story.run(SPANS.get(story.net["lyon"], "store"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "vms"),
    [("shop store", ["lyon/store.db", "store.web"]), ("shop.db sql", ["lyon/shop.sql", "shop.web"])],
)
def test_half_a_rename_creates_no_vm_and_resumes(story, monkeypatch, change, vms):
    call_site = coordinator.call_site

    async def answer_lost(context, site, request, silence_s):
        result = await call_site(context, site, request, silence_s)
        if isinstance(request, requests.RenamePart) and not request.dry_run:
            raise Unreachable("the connection was lost")
        return result

    story.luc(f"run {(file := story.file(more=DATA))}")
    story.luc("checkpoint create shop")
    monkeypatch.setattr(coordinator, "call_site", answer_lost)
    again = re.search(r"hint: luc (.*) continues", story.luc(f"rename {change} --yes", fails=True))[1]
    for line in (f"apply {file}", "rm shop", "rename shop other"):
        assert "only some sites" in story.luc(f"{line} --yes", fails=True)
    story.luc(f"{again} --yes")
    assert names_in_both(story) == vms
    name = vms[1].partition(".")[0]
    story.luc(f"checkpoint restore {name} --yes")
    file.write_text(story.cells.paris.call(requests.Info(name)).file)
    assert "nothing to do" in story.luc(f"plan {file}", at="lyon")
    for agent in story.net.values():
        table = story.run(VES.get(agent, name)).vms[0].interface.hosts
        assert {row.name for row in table} == {vm.partition(".")[2] for vm in vms}


@pytest.mark.slow
def test_a_spanning_ve_follows_the_rename_of_a_ve_that_it_names(story):
    story.luc("launch mini dns")
    story.luc("run " + str(story.file(BOTH + '\nafter = ["dns"]')))
    story.luc("rename dns resolver --yes")
    story.luc("set shop --notes a")
    assert 'after = ["resolver"]' in story.luc("info shop --file")


@pytest.mark.slow
def test_an_owner_clones_and_renames_all_parts(story, anna):
    anna(requests.Run(file=VeFile(story.file(more=DATA + '[cloud-init]\nuser = "anna"').read_text())))
    anna(requests.Stop("shop.web"))
    anna(requests.Clone("shop", "copy"))
    with pytest.raises(Refused, match="CPUs"):
        anna(requests.Clone("shop", "more", start=True))
    anna(requests.Rename("copy", "test", restart=True), "lyon")
    assert names_in_both(story) == ["lyon/shop.db", "lyon/test.db", "shop.web", "test.web"]
    here, there = (story.run(VES.get(agent, "test")) for agent in story.net.values())
    assert (here.off, there.off) == (("test.web",), ())
    assert here.network == there.network
    assert here.network.number != story.span().ve.network.number
    plan = anna(requests.Plan(file=VeFile(anna(requests.Info("test")).file), keep_stopped=True))
    assert [change for change in plan.diff if change.field != "file"] == []
    anna(requests.Delete("test"))
    assert names_in_both(story) == ["lyon/shop.db", "shop.web"]
