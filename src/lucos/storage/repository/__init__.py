"""Encrypted backups in a folder or on S3. docs/reference/backup-format.md describes what the target holds."""

from lucos.storage.repository.keys import check_key, new_key
from lucos.storage.repository.manifests import Backup, Disk
from lucos.storage.repository.prune import Pruned
from lucos.storage.repository.repository import Repository
from lucos.storage.repository.target import Damaged, Target
from lucos.storage.repository.verify import Verified

__all__ = ["Backup", "Damaged", "Disk", "Pruned", "Repository", "Target", "Verified", "check_key", "new_key"]
