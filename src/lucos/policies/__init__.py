"""Custom policies: a class that gets a `State` and answers with a `Decision`. See docs/how-to/policies.md."""

from lucos.policies.state import Decision, Host, Job, Policy, State, Table, Vm

__all__ = ["Decision", "Host", "Job", "Policy", "State", "Table", "Vm"]
