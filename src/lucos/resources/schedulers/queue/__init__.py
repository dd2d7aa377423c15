"""The queue strategy: a `policy` starts, suspends and resumes batch jobs (vjobs) as a whole.

`Queue` is the scheduler. Every host accepts `SubmitVjob`, `ListVjobs` and `CancelVjob`.
"""

from lucos.resources.schedulers.queue.policy import Candidate, Decision, PolicySettings, decide
from lucos.resources.schedulers.queue.settings import QueueSettings
from lucos.resources.schedulers.queue.survey import Assumptions
from lucos.resources.schedulers.queue.tracker import Queue
from lucos.resources.schedulers.queue.vjob import CancelVjob, ListVjobs, Queued, SubmitVjob

__all__ = [
    "Assumptions",
    "CancelVjob",
    "Candidate",
    "Decision",
    "ListVjobs",
    "PolicySettings",
    "Queue",
    "QueueSettings",
    "Queued",
    "SubmitVjob",
    "decide",
]
