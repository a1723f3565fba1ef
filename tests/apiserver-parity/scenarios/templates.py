"""The nodes, pod templates and pod operations that the scenarios share."""

from typing import Any

from cluster import pod_path, remove_pod, run_pod
from sequence import Sequence, is_active, is_starting, is_stopping
from servers import Object, Server
from snapshot import is_ready, restarts_of

ZONE = "topology.kubernetes.io/zone"
HOSTNAME = "kubernetes.io/hostname"
SHARED_NODES = {f"node-{zone}": {"pool": "shared", ZONE: zone} for zone in "abc"}
LABELS = {"app": "main"}
SELECTOR = {"matchLabels": LABELS}
PROPAGATION_POLICIES = ["Background", "Foreground", "Orphan"]


def pod_spec(version: int = 1, node: str = "node-a", resources: Object | None = None, **fields: Any) -> Object:
    """Returns the spec of a pod that fits only on `node`, unless `fields` has another node selector."""
    container = {"name": "main", "image": f"none:{version}", "resources": resources or {}}
    return {"containers": [container], "nodeSelector": {HOSTNAME: node}, "automountServiceAccountToken": False, **fields}


def template(version: int = 1, **fields: Any) -> Object:
    return {"metadata": {"labels": LABELS}, "spec": pod_spec(version, **fields)}


def delete_pod(server: Server, pod: Object) -> int:
    return server.request("DELETE", pod_path(pod))[0]


def evict_pod(server: Server, pod: Object) -> int:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod["metadata"]["name"]}}
    return server.request("POST", f"{pod_path(pod)}/eviction", eviction)[0]


def make_unready(server: Server, pod: Object) -> None:
    run_pod(server, pod, ready=False, restarts=restarts_of(pod))


def start_one(sequence: Sequence) -> None:
    sequence.on_one_pod("start", is_starting, lambda server, pod: run_pod(server, pod, restarts=restarts_of(pod)))


def fail_readiness_of_one(sequence: Sequence) -> None:
    sequence.on_one_pod("fail the readiness probe of", lambda pod: is_active(pod) and is_ready(pod), make_unready)


def delete_one(sequence: Sequence) -> None:
    sequence.on_one_pod("delete", is_active, delete_pod)


def remove_one(sequence: Sequence) -> None:
    sequence.on_one_pod("remove", is_stopping, remove_pod)
