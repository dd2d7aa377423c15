"""The operations that the history leaves out, each with its reason."""

from __future__ import annotations


def _by_name(groups: dict[str, str]) -> dict[str, str]:
    return {name: reason for reason, names in groups.items() for name in names.split()}


EXCLUDED = _by_name(
    {
        "concerns users and their rights, and the history acts as root": """
            AddUser SetRole SetPassword RemoveTotp RemoveUser CreateToken RemoveToken AddGroup SetGroup
            RemoveGroup EnableOidc DisableOidc EnableWeb DisableWeb SetQuota RemoveQuota Give PasswordSalt""",
        "needs several autonomous sites; site_draws.py draws some of these": """
            SiteLogin SiteLogout ProtectVe HoldStandby OfferImage PullImage RecoverSite SiteJoin
            AdmitSite OfferStandby ConfirmStandby ListCopies RecoverCopy ReplaceSite ReturnCopy TakeOverCopy
            DismissLostChanges PromoteSite ResetSiteAdmin FollowSite RevokeInSite RemoveSite DivideQuotas
            ClonePart RenamePart TagSites
            SelectSites SiteMetrics SiteScrapeTargets
            AddSite DropSite RecordPart ApplyPart DetachPart PlanPart SplitSite AbortSplit PlanSplit
            AddOffer RemoveOffer SiteSettings DescribePart CheckPart SendPart""",
        "concerns many sites; see the rollout simulations": """
            Rollouts ShowRollout PauseRollout ResumeRollout UndoRollout RemoveRollout RolloutFile
            PlanRollout ApplyRollout PlanCopy""",
        "needs a BMC; see the power histories": """
            SetBmc CheckBmc RemoveBmc BmcCertificate HostPowerOff HostPowerOn SetPowerSaving""",
        "needs PCI devices; see the device histories": "AddDevices RemoveDevices",
        "needs more drives; see the storage histories": "AddPool DrainPool UndrainPool RemovePool",
        "the model has no placement rules; see the runs with changing rules": "ApplyRules PlanRules Near",
        "the model has no jobs and fleets": """
            Submit Cancel Prioritize Purge Upload Download Deploy Queue History""",
        "the model has no user images; see the histories on the real store": """
            CloneImage RevertImage TagVersion TagImage DeleteImage ReleaseOrphans Cdrom""",
        "the model has no addresses": "DenyNetwork AllowNetwork SetSubnetPool",
        "opens a byte stream, which the backends do not carry": """
            Console Screen Connect Login ImportImage ExportImage BrowseBackup ReadBackup""",
        "talks to servers outside the cluster": """
            AddSource RemoveSource FetchImage AddReceiver TryReceiver RemoveReceiver SetDeputies""",
        "checks, upgrades or stops a host's operating system or agent": """
            Doctor ExamineHost LeadUpgrade SendPackage StagePackage PassPackage InstallPackage ShowPackage
            RebootHost RestartHost Evacuate Leave""",
        "sets up the cluster, which a backend does once": """
            Invite RenewKeys RestoreLuc AddTarget OfferTarget ShowTargetKey RemoveTarget AddLan RemoveLan""",
        "needs a VM that libvirt manages": "Adopt Release",
        "needs the id of another operation": "ShowOperation WaitOperation",
        "is the earlier form of operations that are drawn": "Disk",
    }
)

NOT_SIMULATED = _by_name(
    {
        "needs the real image store": """
            Images ImageInfo FindImage ImageVersions DiffImages Orphans SiteImages Sources CreateTemplate
            CollectImages VerifyImages""",
        "reads the files or services of a real host": """
            WebStatus WebCa WebHosts Audit Releases SitesToUpgrade Keys Exposure Alerts""",
    }
)

NOT_ON_SERVERS = _by_name({"the stories of tests/servers remove hosts": "Depart Remove"})

NOT_IN_SITES = _by_name(
    {
        "a simulated site cannot replace its voters": "Depart Remove",
        "needs an earlier command in its site": "RestoreBackup VerifyBackups PruneBackups RemoveSchedule",
    }
)
