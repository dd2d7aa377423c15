"""Encrypted backups in a folder or on S3. docs/backup-format.md describes what the target holds."""

from lucos.images.backups.keys import check_key, new_key
from lucos.images.backups.manifests import Backup, Disk
from lucos.images.backups.prune import Pruned
from lucos.images.backups.repository import Repository
from lucos.images.backups.target import Damaged, Target
from lucos.images.backups.verify import Verified

__all__ = ["Backup", "Damaged", "Disk", "Pruned", "Repository", "Target", "Verified", "check_key", "new_key"]
