"""Finds the volumes that a backup or a site copy of a checkpoint must read."""

from __future__ import annotations

from lucos.common.errors import Refused
from lucos.control.context import Context
from lucos.control.queries.trackers import lineages_of
from lucos.environments.backups.contents import kept_volumes
from lucos.environments.records import checkpoints
from lucos.model import VeCheckpoint
from lucos.volumes import lineage
from lucos.volumes.safety import missing_copy


async def volume_versions(context: Context, checkpoint: VeCheckpoint, what: str = "backup") -> dict[str, str]:
    """The version of each volume that has data. Raises `Refused` rather than leave one out."""
    lineages = await lineages_of(context.whole_agent)  # an owner's VM may have an admin's disk
    versions, wanted = checkpoints.locate(checkpoint, lineages), kept_volumes(checkpoint.ve)
    missing = [name for name in wanted if name not in versions]
    stored = await context.whole_agent.image_sizes(missing) if missing else {}
    for name in missing:
        volume = lineages[name].current if name in lineages else None
        if name in stored or name in checkpoint.disks or (volume and (volume.hosts or volume.removed)):
            lack = volume and missing_copy(volume, context.whole_agent.present())
            why, hint = lack or ("its newest data cannot be read", "luc disk ls shows where it is")
            raise Refused(f"{lineage.display_name(name)}: {why}; no {what} was made", hint=hint)
    return {name: versions[name] for name in wanted if name in versions}
