"""The managed registry: the cluster runs and maintains etcd on one, three or five of its hosts.

`[registry] managed = true` of agent.toml turns it on. Who calls what:

    luc init          begin(config), before the agent starts
    luc invite        grow(config), if `config.registry.managed` is false and the agent is stopped
    luc join          the agent that answers sends known(config); the newcomer calls use(config, what came),
                      before its agent starts
    luc leave         await agent.keeper.leave() while the agent runs; end(config) after it has stopped
    luc node remove   await agent.keeper.remove(node)
    luc doctor        health(config), also without an agent
    luc recover       recover(config)

All raise classes of lucos.common.errors. Calling one twice does no harm.
"""

from lucos.cluster.etcd.from_sqlite import grow
from lucos.cluster.etcd.health import Health, MemberHealth, Problem, health
from lucos.cluster.etcd.member import begin, end
from lucos.cluster.etcd.recovery import recover
from lucos.cluster.etcd.state_file import KnownRegistry, known, use

__all__ = [
    "Health",
    "KnownRegistry",
    "MemberHealth",
    "Problem",
    "begin",
    "end",
    "grow",
    "health",
    "known",
    "recover",
    "use",
]
