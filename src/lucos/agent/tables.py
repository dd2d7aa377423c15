"""All tables of the registry. To add a table, import it here."""

# ruff: noqa: F401

from __future__ import annotations

from lucos.access.forwarding.sign_ons import SIGN_ONS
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
from lucos.environments.backups.inheritance import HERITAGES
from lucos.environments.backups.records import LUC_ID, SCHEDULES, STATES, TARGETS, TESTS
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.publishing.floating_ips import ADDRESSES
from lucos.environments.publishing.ports import NUMBERS, PUBLISHED
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import LEFT_SPANS, SPANS
from lucos.environments.records.standbys import STANDBYS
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
from lucos.registry.table import Secret, Table, Tables
from lucos.resources.claim_index import CLAIMED
from lucos.resources.cpu_models import PLATFORM_SET, PLATFORMS
from lucos.resources.ownership import HOSTS, VMS
from lucos.resources.schedulers.queue.records import ENDED, HEAD, VJOBS
from lucos.sites.copies.profile import PROFILES
from lucos.sites.copies.records import (
    ENDED_COPIES,
    FETCHER,
    OFFERS,
    PINNED,
    PROTECTED,
    PULLS,
    RECOVERIES,
    SENDER,
)
from lucos.sites.names.memory import PLACES
from lucos.sites.replacement.fence import FENCED
from lucos.sites.rollouts.records import EVIDENCE, ROLLOUT_FILES, ROLLOUT_LEASE, ROLLOUT_REPORTS, SIGHTINGS
from lucos.sites.shared.horizon import ENDORSED, HORIZONS
from lucos.sites.shared.store import SHARED_COPY, SHARED_LEASE
from lucos.sites.spans.records import LOSSES
from lucos.sites.split.record import REPORTS, SPLIT
from lucos.sites.trials.records import TRIALS
from lucos.sites.unfenced import RETURNED
from lucos.sites.verdicts import RELAYED
from lucos.storage.source_records import IMAGE_SOURCES
from lucos.volumes.records import DISKS, VOLUMES

_RESTORE_ORDER: Tables = (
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
    FORMER_NAMES,
    HERITAGES,
    IMAGE_SOURCES,
    TARGETS,  # last, because scheduled backups start once a target exists
)
_IMPORTED = [value for value in globals().values() if isinstance(value, Table)]

TABLES: Tables = (*(table for table in _IMPORTED if table not in _RESTORE_ORDER), *_RESTORE_ORDER)
"""The cluster backup is written and restored in this order."""

SECRETS = tuple(secret for secret in Secret if any(secret in table.secrets for table in TABLES))
"""The credentials that every host can read from the registry."""
