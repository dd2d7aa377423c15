"""The complete table of operations. Importing a topic registers its handlers."""

from lucos.agent.clones import operations as clones  # noqa: F401
from lucos.agent.clones import spanning as spanning_clones  # noqa: F401
from lucos.agent.operations import access as web  # noqa: F401
from lucos.agent.operations import checkpoints as checkpoints
from lucos.agent.operations import cluster_restore as cluster_restore
from lucos.agent.operations import datadisks as datadisks
from lucos.agent.operations import devices as devices
from lucos.agent.operations import guests as guests
from lucos.agent.operations import image_sources as image_sources
from lucos.agent.operations import images as images
from lucos.agent.operations import info as info
from lucos.agent.operations import jobs as jobs
from lucos.agent.operations import nodes as nodes
from lucos.agent.operations import pools as pools
from lucos.agent.operations import records as records
from lucos.agent.operations import rollouts as rollout_plans  # noqa: F401
from lucos.agent.operations import rules as rules
from lucos.agent.operations import spans as spans
from lucos.agent.operations import upgrades as upgrades
from lucos.agent.operations import ves as ves
from lucos.agent.operations import vms as vms
from lucos.agent.operations import volumes as volumes
from lucos.agent.operations.access import quotas as quotas
from lucos.agent.operations.access import usage as usage
from lucos.agent.operations.edits import handlers as handlers
from lucos.agent.operations.edits import rename as rename
from lucos.backups import operations as backups  # noqa: F401
from lucos.control.table import TABLE as TABLE
from lucos.hosts.lans import operations as lans  # noqa: F401
from lucos.monitoring import operations as monitoring  # noqa: F401
from lucos.power import host_operations as host_operations
from lucos.power.bmc import operations as bmcs  # noqa: F401
from lucos.power.saving import operations as power_saving  # noqa: F401
from lucos.sites import operations as sites  # noqa: F401
from lucos.sites.copies import images as image_pulls  # noqa: F401
from lucos.sites.copies import offers as offers
from lucos.sites.copies import recovery as site_recovery  # noqa: F401
from lucos.sites.copies import site_images as site_images
from lucos.sites.names.routing import answer as answer
from lucos.sites.replacement import command as site_replacement  # noqa: F401
from lucos.sites.replacement import takeover as takeover
from lucos.sites.rollouts import operations as rollouts  # noqa: F401
from lucos.sites.shared import operations as shared_settings  # noqa: F401
from lucos.sites.spans import checkpoints as spanning_checkpoints  # noqa: F401
from lucos.sites.split import operations as split  # noqa: F401
