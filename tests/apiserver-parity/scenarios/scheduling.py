"""Scheduling: `matchLabelKeys`, gates, preemption, taint-based eviction and `observedGeneration` of pod conditions."""

import itertools

from cluster import path_of
from scenarios.templates import HOSTNAME, LABELS, SELECTOR, ZONE, pod_spec, start_one
from sequence import Sequence, is_active
from servers import STRATEGIC_PATCH, Object


def delete_if_pending(sequence: Sequence, name: str) -> None:
    """Deletes a pod that was not scheduled. Several pending pods would race for a node once they fit."""
    if sequence.pods(lambda pod: pod["metadata"]["name"] == name and not is_active(pod))[1]:
        sequence.delete("Pod", name)


def label_keys(sequence: Sequence) -> None:
    def constraint() -> Object:
        term = {"topologyKey": ZONE, "labelSelector": SELECTOR}
        if sequence.chance(0.4):
            spread = {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "matchLabelKeys": ["version"], "minDomains": 2}
            return {"topologySpreadConstraints": [term | spread]}
        term[sequence.rng.choice(["matchLabelKeys", "mismatchLabelKeys"])] = ["version"]
        affinity = sequence.rng.choice(["podAffinity", "podAntiAffinity"])
        return {"affinity": {affinity: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}

    for number in range(7):
        name = f"pod-{number}"
        labels = LABELS | ({"version": sequence.rng.choice("12")} if sequence.chance(0.85) else {})
        spec = pod_spec(node=sequence.rng.choice(["node-a", "node-b"]), **constraint())
        if sequence.chance(0.3):
            sequence.create("Pod", name, {"labels": labels}, spec=spec | {"schedulingGates": [{"name": "example.com/wait"}]})
            # The selector keeps the value that the label had when the pod was created.
            sequence.patch("Pod", name, metadata={"labels": {"version": "3"}}, spec={"schedulingGates": None})
        else:
            sequence.create("Pod", name, {"labels": labels}, spec=spec)
        delete_if_pending(sequence, name)


def preemption(sequence: Sequence) -> None:
    """Runs pods with distinct priorities on a node of their own, which has capacity for two of them."""
    node = sequence.namespace
    for cluster in sequence.clusters:
        cluster.add_node(node, {HOSTNAME: node})
    priorities = sequence.rng.sample(range(1, 100), 5)
    versions = itertools.count(2)
    slot = {"limits": {"example.com/slot": "1"}}

    def change_image(name: str) -> None:
        patch = {"spec": {"containers": [{"name": "main", "image": f"none:{next(versions)}"}]}}
        sequence.write("PATCH", path_of("Pod", sequence.namespace, name), patch, STRATEGIC_PATCH)

    for number, priority in enumerate(priorities):
        name = f"pod-{number}"
        class_name = f"{sequence.namespace}-{number}"
        sequence.create("PriorityClass", class_name, value=priority)
        tolerations = sequence.some_of(tolerations=[[{"key": "example.com/drain", "operator": "Exists"}]])
        sequence.create("Pod", name, spec=pod_spec(node=node, resources=slot, priorityClassName=class_name, **tolerations))
        sequence.remove_pods()
        delete_if_pending(sequence, name)
        if sequence.chance():
            change_image(name)
        start_one(sequence)
    sequence.patch("Node", node, spec={"taints": [{"key": "example.com/drain", "effect": "NoExecute"}]})
    sequence.remove_pods()
