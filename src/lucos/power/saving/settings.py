"""The cluster's power saving settings in the registry."""

from __future__ import annotations

from lucos.api.power_saving import SavingSettings
from lucos.registry.table import OnSplit, Table

SAVING = Table("power/saving", SavingSettings, on_split=OnSplit.COPY)
SAVING_LEADER = Table("power/leader", str)
