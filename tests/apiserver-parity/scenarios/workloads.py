"""ReplicaSets, ReplicationControllers, Deployments, StatefulSets and DaemonSets."""

from collections.abc import Callable
from functools import partial

from cluster import exit_pod, pod_path
from scenarios.templates import (
    LABELS,
    PROPAGATION_POLICIES,
    SELECTOR,
    ZONE,
    delete_one,
    fail_readiness_of_one,
    remove_one,
    start_one,
    template,
)
from sequence import Sequence, is_active
from servers import MERGE_PATCH, Object, Server


def pod_operations(sequence: Sequence) -> list[Callable[[], object]]:
    def fail_one() -> None:
        sequence.on_one_pod("fail", is_active, partial(exit_pod, exit_code=1))

    operations = [partial(operation, sequence) for operation in (start_one, fail_readiness_of_one, delete_one, remove_one)]
    return [*operations, fail_one, sequence.converge]


def delete_workload(sequence: Sequence, kind: str, spec: Object) -> None:
    if sequence.chance():
        # A workload that is created again must adopt what its predecessor left behind, and replace no current pod.
        sequence.converge()
        sequence.delete(kind, "main", "Orphan")
        if spec.get("updateStrategy") == {"type": "OnDelete"}:
            # Kubernetes takes an outdated daemon pod for updated if its deprecated `pod-template-generation` label
            # equals the template generation of the new DaemonSet, which starts at 1 again.
            sequence.ignored = {"updatedNumberScheduled"}
        sequence.create(kind, "main", spec=spec)
    # These fields of a StatefulSet depend on whether the garbage collector deletes its revisions or its pods first.
    sequence.ignored |= {"currentRevision", "currentReplicas"}
    sequence.delete(kind, "main", sequence.rng.choice(PROPAGATION_POLICIES))
    sequence.remove_pods()


def replica_set(sequence: Sequence) -> None:
    kind = sequence.rng.choice(["ReplicaSet", "ReplicaSet", "ReplicationController"])

    def scale() -> None:
        sequence.patch(kind, "main", spec={"replicas": sequence.rng.randint(0, 4)})

    def relabel(server: Server, pod: Object) -> None:
        app = "other" if pod["metadata"]["labels"]["app"] == "main" else "main"
        server.request_ok("PATCH", pod_path(pod), {"metadata": {"labels": {"app": app}}}, MERGE_PATCH)

    def release_or_adopt() -> None:
        sequence.on_one_pod("relabel", is_active, relabel)

    spec = {"replicas": 3, "selector": SELECTOR if kind == "ReplicaSet" else LABELS, "template": template()}
    sequence.create(kind, "main", spec=spec | sequence.some_of(minReadySeconds=[5, 2**31 - 1]))
    sequence.steps(10, scale, scale, release_or_adopt, *pod_operations(sequence))
    delete_workload(sequence, kind, spec)


def deployment(sequence: Sequence) -> None:
    def change(**fields: object) -> None:
        spec.update(fields)
        sequence.patch("Deployment", "main", spec=fields)

    def roll_out() -> None:
        change(template=template(sequence.rng.randint(1, 4)))

    def scale() -> None:
        change(replicas=sequence.rng.randint(0, 5))

    def pause_for_a_change() -> None:
        change(paused=True)
        sequence.steps(1, roll_out, scale)
        change(paused=False)

    def annotate() -> None:
        sequence.patch("Deployment", "main", metadata={"annotations": {"note": sequence.rng.choice("ab")}})

    bounds = [
        {"maxSurge": 1, "maxUnavailable": 0},
        {"maxSurge": 0, "maxUnavailable": 1},
        {"maxSurge": "50%", "maxUnavailable": "50%"},
    ]
    strategies = [{"type": "Recreate"}, *({"rollingUpdate": bound} for bound in bounds)]
    spec = {"replicas": 3, "selector": SELECTOR, "template": template(), "strategy": sequence.rng.choice(strategies)}
    spec |= sequence.some_of(revisionHistoryLimit=[0, 1], minReadySeconds=[5], progressDeadlineSeconds=[2**31 - 1])
    sequence.create("Deployment", "main", spec=spec)
    sequence.start_pods()
    sequence.steps(10, roll_out, roll_out, roll_out, scale, scale, pause_for_a_change, annotate, *pod_operations(sequence))
    delete_workload(sequence, "Deployment", spec)


def stateful_set(sequence: Sequence) -> None:
    def change(**fields: object) -> None:
        spec.update(fields)
        sequence.patch("StatefulSet", "main", spec=fields)

    def roll_out() -> None:
        change(template=template(sequence.rng.randint(1, 3), nodeName="node-a"))

    def scale() -> None:
        change(replicas=sequence.rng.randint(0, 4))

    def random_strategy() -> Object:
        if sequence.chance(0.25):
            return {"type": "OnDelete", "rollingUpdate": None}
        return {"type": "RollingUpdate", "rollingUpdate": {"partition": sequence.rng.choice([0, 0, 1, 2])}}

    def change_policies() -> None:
        retention = {when: sequence.rng.choice(["Retain", "Delete"]) for when in ("whenDeleted", "whenScaled")}
        change(updateStrategy=random_strategy(), persistentVolumeClaimRetentionPolicy=retention)

    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": "none", "resources": {"requests": {"storage": "1Gi"}}}
    # The pods name their node, because their claims are never bound.
    spec = {"replicas": 3, "serviceName": "main", "selector": SELECTOR, "template": template(nodeName="node-a")}
    spec |= sequence.some_of(
        podManagementPolicy=["Parallel"],
        ordinals=[{"start": 1}],
        revisionHistoryLimit=[0, 1],
        volumeClaimTemplates=[[{"metadata": {"name": "data"}, "spec": claim}]],
    )
    sequence.create("StatefulSet", "main", spec=spec)
    sequence.converge()
    sequence.steps(10, roll_out, roll_out, scale, scale, change_policies, *pod_operations(sequence))
    delete_workload(sequence, "StatefulSet", spec)


def daemon_set(sequence: Sequence) -> None:
    shared_nodes = {"pool": "shared"}
    rolling_updates: list[Object] = [{"maxUnavailable": 1}, {"maxUnavailable": "50%"}, {"maxSurge": 1, "maxUnavailable": 0}]
    strategy: Object = sequence.rng.choice([{"type": "OnDelete"}, *({"rollingUpdate": bounds} for bounds in rolling_updates)])
    spec = {"selector": SELECTOR, "template": template(nodeSelector=shared_nodes), "updateStrategy": strategy}
    spec |= sequence.some_of(revisionHistoryLimit=[0, 1])

    def roll_out() -> None:
        # The image identifies the template, so each version has one node selector. A rolling update keeps its nodes:
        # only Kubernetes counts the pods that are leaving other nodes against `maxUnavailable`.
        version = sequence.rng.randint(1, 4)
        zone = "b" if version > 2 and "rollingUpdate" not in strategy else None
        spec["template"] = template(version, nodeSelector=shared_nodes | ({ZONE: zone} if zone else {}))
        sequence.converge()
        # The order in which a rolling update visits the nodes is arbitrary.
        sequence.ignored = {"nodeName", "affinity", ZONE}
        sequence.patch("DaemonSet", "main", spec={"template": template(version, nodeSelector=shared_nodes | {ZONE: zone})})
        sequence.converge()
        sequence.ignored = set()
        sequence.settle()

    sequence.create("DaemonSet", "main", spec=spec)
    sequence.steps(7, roll_out, roll_out, *pod_operations(sequence))
    delete_workload(sequence, "DaemonSet", spec)
