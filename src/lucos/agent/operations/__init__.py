"""The handlers of the API's operations, by topic. Importing a topic enters its handlers in the table."""

from lucos.agent.operations import checkpoints, datadisks, guests, info, jobs, nodes, ves, vms, volumes  # noqa: F401
from lucos.agent.operations.context import Caller, Context, Permission
from lucos.agent.operations.table import TABLE, answer

__all__ = ["TABLE", "Caller", "Context", "Permission", "answer"]
