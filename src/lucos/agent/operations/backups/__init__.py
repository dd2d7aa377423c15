"""Operations on backups."""

from lucos.agent.operations.backups import restore as restore
from lucos.agent.operations.backups import run as run
from lucos.agent.operations.backups import settings as settings
from lucos.agent.operations.backups import upkeep as upkeep
