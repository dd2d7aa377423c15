"""The managed registry: the cluster runs and maintains etcd on one, three or five of its hosts.

`[registry] managed = true` of agent.toml turns it on. Who calls what:

    luc cluster create    begin(config), before the agent starts
    luc cluster invite    grow(config), if `config.registry.managed` is false and the agent is stopped
    luc cluster join      the inviting agent sends known(config); the new host passes that to use(),
                          before its agent starts
    luc cluster leave     await supervisor.leave() while the agent runs; end(config) after it has stopped
    luc host rm           await supervisor.remove(node)
    luc doctor            health(config), also without an agent
    luc cluster recover   recover(config)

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
