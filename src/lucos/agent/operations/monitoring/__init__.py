"""The operations on alerts and metrics."""

from lucos.agent.operations.monitoring import alerts as alerts
from lucos.agent.operations.monitoring import metrics as metrics
from lucos.agent.operations.monitoring import overview as overview
