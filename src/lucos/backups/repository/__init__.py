"""Encrypted backups in a folder or on S3. docs/reference/backup-format.md describes what the target holds."""

from lucos.backups.repository.keys import check_key, new_key
from lucos.backups.repository.manifests import Backup, Disk
from lucos.backups.repository.prune import Pruned
from lucos.backups.repository.repository import Repository
from lucos.backups.repository.target import Damaged, Target
from lucos.backups.repository.verify import Verified

__all__ = ["Backup", "Damaged", "Disk", "Pruned", "Repository", "Target", "Verified", "check_key", "new_key"]
