"""The scenarios of sequences.py. Each draws objects and operations from the random generator of its sequence.

A scenario must avoid states in which a controller makes an arbitrary choice that the comparison can see, such as one
of two equally good nodes.
"""

from collections.abc import Callable

from scenarios import jobs, policies, scheduling, services, storage, workloads
from sequence import Sequence

SCENARIOS: dict[str, Callable[[Sequence], None]] = {
    "job": jobs.non_indexed,
    "indexedjob": jobs.indexed,
    "replicaset": workloads.replica_set,
    "deployment": workloads.deployment,
    "statefulset": workloads.stateful_set,
    "daemonset": workloads.daemon_set,
    "endpoints": services.endpoints,
    "disruption": policies.disruption_budget,
    "quota": policies.quota,
    "garbage": policies.garbage_collection,
    "binding": storage.binding,
    "zones": storage.zones,
    "labelkeys": scheduling.label_keys,
    "preemption": scheduling.preemption,
}
