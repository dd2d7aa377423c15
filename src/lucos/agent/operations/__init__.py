"""The handlers of the API's operations, by topic. Importing a topic enters its handlers in the table."""

from lucos.agent.operations import backups as backups
from lucos.agent.operations import checkpoints as checkpoints
from lucos.agent.operations import datadisks as datadisks
from lucos.agent.operations import guests as guests
from lucos.agent.operations import images as images
from lucos.agent.operations import info as info
from lucos.agent.operations import jobs as jobs
from lucos.agent.operations import monitoring as monitoring
from lucos.agent.operations import nodes as nodes
from lucos.agent.operations import records as records
from lucos.agent.operations import rules as rules
from lucos.agent.operations import upgrades as upgrades
from lucos.agent.operations import ves as ves
from lucos.agent.operations import vms as vms
from lucos.agent.operations import volumes as volumes
from lucos.agent.operations import web as web
from lucos.agent.operations.context import Caller as Caller
from lucos.agent.operations.context import Context as Context
from lucos.agent.operations.context import Permission as Permission
from lucos.agent.operations.owners import quotas as quotas
from lucos.agent.operations.owners import usage as usage
from lucos.agent.operations.table import TABLE as TABLE
from lucos.agent.operations.table import answer as answer
