"""The cluster's power saving settings in the registry."""

from __future__ import annotations

from lucos.api.power_saving import SavingSettings
from lucos.registry.table import Table

SAVING = Table("power/saving", SavingSettings)
SAVING_LEADER = Table("power/leader", str)
