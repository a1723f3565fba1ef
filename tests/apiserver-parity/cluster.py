"""One side of the controller comparison: a watch cache of a cluster, and its simulated nodes."""

import collections
import contextlib
import datetime
import http.client
import threading
import time

from servers import MERGE_PATCH, STRATEGIC_PATCH, Object, Server

# The API path and resource of each kind that a scenario can write.
RESOURCES = {
    "ConfigMap": ("/api/v1", "configmaps"),
    "Endpoints": ("/api/v1", "endpoints"),
    "PersistentVolume": ("/api/v1", "persistentvolumes"),
    "PersistentVolumeClaim": ("/api/v1", "persistentvolumeclaims"),
    "Pod": ("/api/v1", "pods"),
    "ReplicationController": ("/api/v1", "replicationcontrollers"),
    "ResourceQuota": ("/api/v1", "resourcequotas"),
    "Service": ("/api/v1", "services"),
    "ControllerRevision": ("/apis/apps/v1", "controllerrevisions"),
    "DaemonSet": ("/apis/apps/v1", "daemonsets"),
    "Deployment": ("/apis/apps/v1", "deployments"),
    "ReplicaSet": ("/apis/apps/v1", "replicasets"),
    "StatefulSet": ("/apis/apps/v1", "statefulsets"),
    "Job": ("/apis/batch/v1", "jobs"),
    "EndpointSlice": ("/apis/discovery.k8s.io/v1", "endpointslices"),
    "PodDisruptionBudget": ("/apis/policy/v1", "poddisruptionbudgets"),
    "Node": ("/api/v1", "nodes"),
    "PriorityClass": ("/apis/scheduling.k8s.io/v1", "priorityclasses"),
    "StorageClass": ("/apis/storage.k8s.io/v1", "storageclasses"),
}
CLUSTER_SCOPED = {"Node", "PersistentVolume", "PriorityClass", "StorageClass"}
UNWATCHED = {"Node", "PriorityClass", "StorageClass"}
# The label that assigns a cluster-scoped object to the namespace of a sequence.
SEQUENCE_LABEL = "parity.example.com/sequence"
NODE_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# Well below Trireme's minimum grace period of 10 seconds, after which a node is unreachable.
HEARTBEAT_INTERVAL_SECONDS = 2
# The time of every pod transition. It is in the past, so no Job waits for a backoff and no pod for `minReadySeconds`.
LONG_AGO = "2020-01-01T00:00:00Z"


def path_of(kind: str, namespace: str, name: str = "") -> str:
    prefix, resource = RESOURCES[kind]
    scope = "" if kind in CLUSTER_SCOPED or not namespace else f"/namespaces/{namespace}"
    return f"{prefix}{scope}/{resource}/{name}".rstrip("/")


class Cluster:
    """Watches all kinds in RESOURCES, and renews the Leases of the simulated nodes."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.lock = threading.Lock()
        self.objects: dict[str, dict[str, Object]] = collections.defaultdict(dict)
        self.last_change: dict[str, float] = collections.defaultdict(float)
        self.nodes: list[str] = []
        for kind in RESOURCES.keys() - UNWATCHED:
            threading.Thread(target=self.watch, args=(kind,), daemon=True).start()
        threading.Thread(target=self.send_heartbeats, daemon=True).start()

    def watch(self, kind: str) -> None:
        path = f"{path_of(kind, '')}?watch=true&allowWatchBookmarks=true&timeoutSeconds=86400"
        # The watch ends with an error when the test stops the server.
        with contextlib.suppress(OSError, http.client.HTTPException):
            for event in self.server.watch(path):
                assert event["type"] != "ERROR", event
                if event["type"] != "BOOKMARK":
                    self.observe(event["type"], event["object"])

    def observe(self, event_type: str, obj: Object) -> None:
        metadata = obj["metadata"]
        namespace = metadata.get("namespace") or metadata.get("labels", {}).get(SEQUENCE_LABEL, "")
        with self.lock:
            self.last_change[namespace] = time.monotonic()
            if event_type == "DELETED":
                self.objects[namespace].pop(metadata["uid"], None)
            else:
                self.objects[namespace][metadata["uid"]] = obj

    def objects_in(self, namespace: str) -> list[Object]:
        with self.lock:
            return list(self.objects[namespace].values())

    def add_node(self, name: str, labels: dict[str, str], spec: Object | None = None) -> None:
        capacity = {"cpu": "1000", "memory": "1000Gi", "pods": "1000", "example.com/slot": "2"}
        status = {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, **labels}}
        server = self.server.clone()
        server.request_ok("POST", NODE_LEASES, {"metadata": {"name": name}, "spec": {"renewTime": now()}})
        server.request_ok("POST", path_of("Node", ""), {"metadata": metadata, "spec": spec or {}, "status": status})
        self.nodes.append(name)

    def send_heartbeats(self) -> None:
        server = self.server.clone()
        while True:
            time.sleep(HEARTBEAT_INTERVAL_SECONDS)
            for name in self.nodes:
                server.send("PATCH", f"{NODE_LEASES}/{name}", {"spec": {"renewTime": now()}}, MERGE_PATCH)


def now() -> str:
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def pod_path(pod: Object) -> str:
    return path_of("Pod", pod["metadata"]["namespace"], pod["metadata"]["name"])


def report_status(server: Server, pod: Object, phase: str, ready: bool, state: Object, restarts: int = 0) -> None:
    """Writes a pod's status as its node would. The address is derived from the pod's `address` label."""
    container = pod["spec"]["containers"][0]
    address = f"10.200.0.{pod['metadata'].get('labels', {}).get('address', '1')}"
    status = {
        "phase": phase,
        "startTime": LONG_AGO,
        "podIP": address,
        "podIPs": [{"ip": address}],
        "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": LONG_AGO}],
        "containerStatuses": [
            {
                "name": container["name"],
                "image": container["image"],
                "imageID": "a",
                "ready": ready,
                "restartCount": restarts,
                "state": state,
            }
        ],
    }
    code, response = server.request("PATCH", f"{pod_path(pod)}/status", {"status": status}, STRATEGIC_PATCH)
    # A controller may have deleted the pod in response to an earlier write of the same step.
    assert code in (200, 404), response


def run_pod(server: Server, pod: Object, ready: bool = True, restarts: int = 0) -> None:
    report_status(server, pod, "Running", ready, {"running": {"startedAt": LONG_AGO}}, restarts)


def exit_pod(server: Server, pod: Object, exit_code: int) -> None:
    state = {"terminated": {"exitCode": exit_code, "startedAt": LONG_AGO, "finishedAt": LONG_AGO}}
    report_status(server, pod, "Failed" if exit_code else "Succeeded", False, state)


def remove_pod(server: Server, pod: Object, exit_code: int = 143) -> None:
    """Completes the graceful deletion of a pod."""
    exit_pod(server, pod, exit_code)
    options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
    server.request("DELETE", pod_path(pod), options)
