"""Every long operation lasts over ten minutes on stock servers, rides out an outage of 30 s, and succeeds.

`waves.py` explains the steps. `--waves` and `-k` select, `--lasts 90` rehearses, and `-s` shows progress.
A wave needs two idle cores, and two waves need `minio` and `mc`. `-n 2 --dist loadgroup` runs two at once.
"""

import re
from math import ceil

import pytest
from file_cases import files
from host_cases import debian, drain, migrations, reboot, retirement
from loaded_servers import booted
from site_cases import far_upgrade, sites, split, upgrade
from store_cases import downloads, uploads
from waves import OUTAGE_S

from lucos.agent.catalog import TABLE

WAVES = (
    debian,
    uploads,
    downloads,
    files,
    migrations,
    drain,
    reboot,
    sites,
    retirement,
    split,
    upgrade,
    far_upgrade,
)
DATA_MIB_PER_S = 0.2
"""More than a link of 1.5 Mbit/s carries. Faster links have several cases, or larger ones."""
BY_PACKS = {"backup_create", "backup_verify", "backup_export"}
"""These move four packs of 16 MiB at once, so a slow link may not advance their figure again."""

# These can move data too, mostly by the transfer of a case, but have no case of their own.
UNTESTED = """
    ApplyPart AttachDisk BrowseBackup CollectImages Deploy Disk Edit HostPowerOff PassPackage PruneBackups
    AddOffer RecoverCopy ReplaceSite TakeOverCopy
    Reboot RecoverSite Rename RestoreLuc RevertDisk RevertImage ScrubDisk SendPart TagVersion Undo"""
NO_TRANSFER = """
    AbortSplit AddDevices AddGroup AddLan AddPool AddReceiver AddSchedule AddSource AddTarget AddUser Adopt
    AllowNetwork Cancel CancelOperation Cdrom CheckBmc Connect Console CreateDisk CreateToken DeleteDisk
    DeleteImage DenyNetwork DetachPart DisableOidc DisableWeb Discard DismissLostChanges DivideQuotas Doctor
    DropSite EnableOidc EnableWeb ExamineHost FollowSite Forget Give HoldStandby HostPowerOn
    OfferStandby ConfirmStandby ReturnCopy ClonePart RenamePart
    ApplyRollout PauseRollout ResumeRollout UndoRollout RemoveRollout
    InstallPackage Invite Kill Leave Load Login Pause Prioritize PromoteSite Purge RecordPart Release
    ReleaseOrphans Remove RemoveBmc RemoveDevices RemoveGroup RemoveLan RemovePool RemoveQuota
    OfferTarget RemoveOffer
    RemoveReceiver RemoveSchedule RemoveSite RemoveSource RemoveTarget RemoveToken RemoveTotp RemoveUser
    RenewKeys ResetSiteAdmin ResizeDisk RevokeInSite Screen SetBmc SetGroup SetPassword AdmitSite TagSites
    SetPowerSaving SetQuota SetRole SetSubnetPool ShowTargetKey SiteJoin SiteLogin SiteLogout TagDisk
    TagImage TagVe SetDeputies TryReceiver Undrain UndrainPool Workload DescribePart"""


def test_each_operation_that_changes_something_has_a_case_or_is_listed():
    tested = {request.__name__ for wave in WAVES for request in wave.requests}
    changing = {request.__name__ for request, entry in TABLE.items() if not entry.reads}
    assert not changing - tested - {*UNTESTED.split(), *NO_TRANSFER.split()}


@pytest.fixture(scope="module")
def lasts_s(pytestconfig):
    return max(pytestconfig.getoption("lasts"), 2 * OUTAGE_S)


@pytest.fixture(scope="module")
def results_of(bed, lasts_s, request):
    """Runs the selected cases of a wave when the first of them is asked for."""
    selected = [item.callspec.params for item in request.session.items if hasattr(item, "callspec")]
    results = {}

    def run(wave):
        if wave not in results:
            results[wave] = None
            names = [case["name"] for case in selected if case.get("wave") is wave]
            with booted(bed, wave.hosts, request.config) as luc:
                results[wave] = wave.run(luc, names, lasts_s, ceil(lasts_s * DATA_MIB_PER_S))
                if failed := [result for result in results[wave].values() if result.error]:
                    failed[0].error = f"{luc.logs()}\n{failed[0].error}"
        assert results[wave], "the servers of this wave could not be set up"
        return results[wave]

    return run


def pytest_generate_tests(metafunc):
    if "wave" in metafunc.fixturenames:
        waves = {wave.name: wave for wave in WAVES}
        cases = [
            pytest.param(waves[wave], name, id=f"{wave}-{name}", marks=pytest.mark.xdist_group(wave))
            for wave in metafunc.config.getoption("waves").split() or waves
            for name in waves[wave].cases
        ]
        metafunc.parametrize(("wave", "name"), cases)


def test_it_outlasts_an_outage_and_shows_progress(wave, name, results_of, lasts_s, record_property):
    result = results_of(wave)[name]
    record_property("figure", f"{name}: {result.lasted_s:.0f} s; {''.join(result.progress[-1:])}")
    if result.error:
        pytest.fail(result.error, pytrace=False)
    assert result.lasted_s > lasts_s, "it ended early, and so proves nothing"
    shown = result.early + result.progress if name in BY_PACKS else result.progress
    assert re.search(r"%|[MG]iB", "".join(shown)), f"no progress after the outage: {result.timeline}"
