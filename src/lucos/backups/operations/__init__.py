"""Operations on backups."""

from lucos.backups.operations import browse as browse
from lucos.backups.operations import restore as restore
from lucos.backups.operations import run as run
from lucos.backups.operations import settings as settings
from lucos.backups.operations import upkeep as upkeep
