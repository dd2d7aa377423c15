"""The registry record of the cluster rules."""

from __future__ import annotations

import msgspec

from lucos.actors import Calls
from lucos.common.errors import InputError
from lucos.model.rules.script import ClusterRules
from lucos.placement.constraints import SIGNATURES
from lucos.registry.table import OnSplit, Scope, Table

CLUSTER_RULES = Table("rules/luc", ClusterRules, on_split=OnSplit.COPY, scope=Scope.CLUSTER, backed_up=True)
# Below what etcd takes in one request.
BYTES_MAX = 1024 * 1024


async def read_rules(calls: Calls) -> ClusterRules:
    """The rules in force; their revision is 0 if there never were any."""
    return await CLUSTER_RULES.get(calls) or ClusterRules()


def compiled(rules: ClusterRules) -> tuple[ClusterRules, tuple[str, ...], tuple[str, ...]]:
    """As `compile_cluster_script`."""
    # Imported here, so that an agent without rules does not load the parser.
    from lucos.plasma.cluster_script import compile_cluster_script

    script = compile_cluster_script(rules, SIGNATURES)
    if len(msgspec.json.encode(script.rules)) > BYTES_MAX:
        words = f"its sets and rules have more than {BYTES_MAX >> 20} MiB"
        raise InputError(words, file=rules.file, hint="write fewer of them")
    return script
