"""All tables of the registry."""

from __future__ import annotations

from typing import Any

from lucos.access.owners.admission import HOLDS
from lucos.access.quotas.hours import METER, USAGE
from lucos.access.records import ACCESS, SESSIONS, TOTP_USES
from lucos.cluster.etcd.identity import IDENTITY
from lucos.cluster.renewal.record import RENEWAL
from lucos.compat.retired_tables import UPGRADED
from lucos.control.federation.directory import DIRECTORY, ENTRIES
from lucos.control.federation.summary import CONFIRMED, EXCHANGER, OUTAGES, SUMMARIES
from lucos.control.journal import OPERATION_RECORDS
from lucos.control.maintenance import LOCK
from lucos.control.power_states import POWER
from lucos.control.roster import INVITATIONS, NAMES, REMOVED
from lucos.control.web_settings import SETTINGS
from lucos.environments.accounts import ACCOUNTS, RESERVATIONS
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.backups.former_names import FORMER_NAMES
from lucos.environments.backups.records import LUC_ID, SCHEDULES, STATES, TARGETS, TESTS
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.publishing.floating_ips import ADDRESSES
from lucos.environments.publishing.ports import NUMBERS, PUBLISHED
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.disk_claims import DISKS
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS
from lucos.environments.records.undo_log import PARKED, UNDO
from lucos.environments.records.ves import VES
from lucos.environments.rename.intent import RENAMES
from lucos.hosts.lans.records import LANS
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.monitoring.alerts.receivers import RECEIVERS
from lucos.monitoring.energy.accounts import ENERGY
from lucos.networks.settings import HOST_NETWORKS, NETWORK_SETTINGS, OTHER_SITES
from lucos.networks.spanning import PRESENCE
from lucos.power.bmc.records import BMCS
from lucos.power.saving.settings import SAVING, SAVING_LEADER
from lucos.registry.table import Scope, Secret, Table
from lucos.resources.claim_index import CLAIMED
from lucos.resources.cpu_models import PLATFORM_SET, PLATFORMS
from lucos.resources.ownership import HOSTS, VMS
from lucos.resources.schedulers.queue.records import ENDED, HEAD, VJOBS
from lucos.sites.copies.records import OFFERS, PROTECTED, PULLS, RECOVERIES, SENDER, STANDBYS
from lucos.sites.shared.store import SHARED_COPY, SHARED_LEASE
from lucos.sites.spans.records import LOSSES
from lucos.sites.split.record import REPORTS, SPLIT
from lucos.storage.source_records import IMAGE_SOURCES
from lucos.volumes.records import VOLUMES

TABLES: tuple[Table[Any], ...] = (
    CLUSTER_RULES,
    REMOVED,
    LAST_NUMBER,
    NETWORK_SETTINGS,
    LANS,
    RESERVATIONS,
    ACCESS,
    ACCOUNTS,
    USAGE,
    RECEIVERS,
    SCHEDULES,
    TARGETS,
    LUC_ID,
    STATES,
    TESTS,
    SETTINGS,
    SESSIONS,
    TOTP_USES,
    HOLDS,
    METER,
    OPERATION_RECORDS,
    IDENTITY,
    INVITATIONS,
    NAMES,
    RENEWAL,
    UPGRADED,
    ADDRESSES,
    NUMBERS,
    PUBLISHED,
    CHECKPOINTS,
    DISKS,
    UNDO,
    PARKED,
    VES,
    SPANS,
    MOVES,
    RENAMES,
    FORMER_NAMES,
    IMAGE_RECORDS,
    IMAGE_SOURCES,
    HOST_NETWORKS,
    ENERGY,
    PRESENCE,
    OTHER_SITES,
    PLATFORMS,
    PLATFORM_SET,
    CLAIMED,
    HOSTS,
    VMS,
    ENDED,
    HEAD,
    VJOBS,
    VOLUMES,
    LOCK,
    POWER,
    BMCS,
    SAVING,
    SAVING_LEADER,
    OFFERS,
    PULLS,
    PROTECTED,
    SENDER,
    STANDBYS,
    RECOVERIES,
    LOSSES,
    SHARED_COPY,
    SHARED_LEASE,
    DIRECTORY,
    ENTRIES,
    SUMMARIES,
    CONFIRMED,
    OUTAGES,
    EXCHANGER,
    SPLIT,
    REPORTS,
)

SHARED = tuple(table for table in TABLES if table.scope is Scope.CLUSTER)
"""The tables that autonomous sites derive from the shared settings."""

SECRETS = tuple(secret for secret in Secret if any(secret in table.secrets for table in TABLES))
"""The credentials that every host can read from the registry."""

BACKED_UP = tuple(sorted((table for table in TABLES if table.backed_up), key=lambda table: table is TARGETS))
"""In restore order. Targets come last, because scheduled backups start once a target exists."""
