"""PodDisruptionBudgets, ResourceQuotas and garbage collection."""

import itertools
from functools import partial

from cluster import exit_pod, path_of
from scenarios.templates import (
    LABELS,
    PROPAGATION_POLICIES,
    SELECTOR,
    delete_one,
    evict_pod,
    fail_readiness_of_one,
    pod_spec,
    remove_one,
    start_one,
    template,
)
from sequence import Sequence, is_active
from servers import Object


def disruption_budget(sequence: Sequence) -> None:
    kind = sequence.rng.choice(["ReplicaSet", "Deployment", "StatefulSet"])

    def random_budget() -> Object:
        bound = {sequence.rng.choice(["minAvailable", "maxUnavailable"]): sequence.rng.choice([0, 1, 2, "34%", "100%"])}
        policy = sequence.rng.choice([None, "AlwaysAllow", "IfHealthyBudget"])
        return {"minAvailable": None, "maxUnavailable": None, "unhealthyPodEvictionPolicy": policy, **bound}

    def change_budget() -> None:
        sequence.patch("PodDisruptionBudget", "budget", spec=random_budget())

    def scale() -> None:
        sequence.patch(kind, "main", spec={"replicas": sequence.rng.randint(0, 4)})

    def evict() -> None:
        sequence.on_one_pod("evict", is_active, evict_pod)

    def add_unmanaged_pod() -> None:
        sequence.create("Pod", "unmanaged", {"labels": LABELS | {"unmanaged": "true"}}, spec=pod_spec())

    selector = {**SELECTOR, "matchExpressions": [{"key": "unmanaged", "operator": "DoesNotExist"}]}
    sequence.create("PodDisruptionBudget", "budget", spec={"selector": SELECTOR} | random_budget())
    sequence.create(kind, "main", spec={"replicas": 3, "selector": selector, "template": template()})
    sequence.converge()
    pod_operations = [partial(operation, sequence) for operation in (start_one, fail_readiness_of_one, remove_one)]
    sequence.steps(12, change_budget, scale, evict, evict, evict, add_unmanaged_pod, sequence.converge, *pod_operations)


def quota(sequence: Sequence) -> None:
    numbers = itertools.count(1)
    compute = {"pods": "4", "requests.cpu": "2", "limits.memory": "3Gi"}
    storage = {"persistentvolumeclaims": "2", "requests.storage": "3Gi"}
    counts = {"services": "2", "services.nodeports": "1", "configmaps": "3", "count/replicasets.apps": "1"}
    attributes_class = {"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["fast"]}
    specs = {
        "all": {"hard": storage | counts | {"pods": "6", "none.storageclass.storage.k8s.io/requests.storage": "2Gi"}},
        "compute": {"hard": compute, "scopes": [sequence.rng.choice(["NotBestEffort", "Terminating", "NotTerminating"])]},
        "besteffort": {"hard": {"pods": "1"}, "scopes": ["BestEffort"]},
        "fast": {"hard": storage, "scopeSelector": {"matchExpressions": [attributes_class]}},
    }

    def add_pod() -> None:
        resources = {
            "requests": {"cpu": sequence.rng.choice(["250m", "1"])},
            "limits": {"memory": sequence.rng.choice(["512Mi", "1Gi"])},
        }
        spec = pod_spec(resources=resources if sequence.chance(0.8) else None, **sequence.some_of(activeDeadlineSeconds=[10000]))
        if sequence.chance(0.3):
            sidecar = sequence.some_of(restartPolicy=["Always"])
            spec["initContainers"] = [{"name": "first", "image": "none:1", "resources": resources, **sidecar}]
        if sequence.chance(0.3):
            spec["resources"] = {"requests": {"cpu": "2"}, "limits": {"memory": "2Gi"}}
        sequence.create("Pod", f"pod-{next(numbers)}", spec=spec)

    def add_claim() -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": sequence.rng.choice(["1Gi", "1500Mi"])}}}
        spec |= {"storageClassName": sequence.rng.choice(["none", "other"])} | sequence.some_of(
            volumeAttributesClassName=["fast"]
        )
        sequence.create("PersistentVolumeClaim", f"claim-{next(numbers)}", spec=spec)

    def add_service() -> None:
        spec = {"type": sequence.rng.choice(["ClusterIP", "NodePort"]), "ports": [{"port": 80}]}
        sequence.create("Service", f"service-{next(numbers)}", spec=spec)

    def finish_pod() -> None:
        sequence.on_one_pod("succeed", is_active, partial(exit_pod, exit_code=0))

    def change_limit() -> None:
        sequence.patch("ResourceQuota", "compute", spec={"hard": {"requests.cpu": sequence.rng.choice(["1", "4", None])}})

    for name, spec in specs.items():
        sequence.create("ResourceQuota", name, spec=spec)
    pod_operations = [partial(operation, sequence) for operation in (delete_one, remove_one)]
    sequence.steps(14, add_pod, add_pod, add_pod, add_claim, add_service, finish_pod, change_limit, *pod_operations)


def garbage_collection(sequence: Sequence) -> None:
    names = [f"map-{number}" for number in range(7)]
    for position, name in enumerate(names):
        owners = sequence.rng.sample(names[:position], min(position, sequence.rng.choice([0, 1, 1, 2])))
        blocks = [sequence.chance() for _ in owners]
        finalizers = ["example.com/hold"] if sequence.chance(0.3) else []
        sequence.log.append(f"create {name}, owners {owners}, blockOwnerDeletion {blocks}, finalizers {finalizers}")
        # UIDs differ, so each cluster needs its own request.
        for server in sequence.clients:
            references = []
            for owner, block in zip(owners, blocks, strict=True):
                uid = server.request_ok("GET", path_of("ConfigMap", sequence.namespace, owner))["metadata"]["uid"]
                references.append(
                    {"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uid, "blockOwnerDeletion": block}
                )
            metadata = {"name": name, "ownerReferences": references, "finalizers": finalizers}
            server.request_ok("POST", path_of("ConfigMap", sequence.namespace), {"metadata": metadata})
    sequence.settle()

    def delete() -> None:
        sequence.delete("ConfigMap", sequence.rng.choice(names[:4]), sequence.rng.choice(PROPAGATION_POLICIES))

    def release() -> None:
        patch = {"metadata": {"$deleteFromPrimitiveList/finalizers": ["example.com/hold"]}}
        path = path_of("ConfigMap", sequence.namespace, sequence.rng.choice(names))
        sequence.write("PATCH", path, patch, "application/strategic-merge-patch+json")

    sequence.steps(8, delete, release)
