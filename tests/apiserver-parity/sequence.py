"""Runs one sequence of operations in a namespace of both clusters, and compares the clusters after each operation."""

import json
import random
import re
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import servers
from cluster import CLUSTER_SCOPED, RESOURCES, SEQUENCE_LABEL, Cluster, path_of, remove_pod, run_pod
from report import Difference, Report, differing_fields
from servers import Object, Server
from snapshot import is_ready, is_terminating, phase_of, snapshot, sort_key

POLL_INTERVAL_SECONDS = 0.25
# Clusters that differ are compared for this many quiet periods without a change before the difference is reported.
DIFFERENCE_QUIET_PERIODS = 6
# A cluster that changes for this long after one operation has a controller that never converges.
SETTLE_TIMEOUT_SECONDS = 180
# A rollout of a few pods needs fewer rounds than this.
MAX_CONVERGE_ROUNDS = 40
# Differences after which an operation can no longer be applied to corresponding objects.
DIVERGENCE = re.compile(r"\w+ (\w+:|Pod (terminating|status.phase|spec.nodeName):|.* response:|objects keep changing)")

PodFilter = Callable[[Object], bool]
PodAction = Callable[[Server, Object], object]


def is_active(pod: Object) -> bool:
    """Returns True if the pod is on a node and neither finished nor being deleted."""
    return "nodeName" in pod["spec"] and phase_of(pod) in ("Pending", "Running") and not is_terminating(pod)


def is_starting(pod: Object) -> bool:
    return is_active(pod) and not is_ready(pod)


def is_stopping(pod: Object) -> bool:
    return is_terminating(pod) and phase_of(pod) in ("Pending", "Running")


class Diverged(Exception):
    """The clusters differ, so the rest of the sequence cannot be compared."""


class Sequence:
    def __init__(self, clusters: list[Cluster], report: Report, name: str, namespace: str, quiet_seconds: float) -> None:
        """`name` seeds the random choices. The clusters are quiescent after `quiet_seconds` without a change."""
        self.clusters = clusters
        self.clients = [cluster.server.clone() for cluster in clusters]
        self.report = report
        self.name = name
        self.namespace = namespace
        self.quiet_seconds = quiet_seconds
        self.rng = random.Random(name)
        # The operations so far, and the differences after each.
        self.log: list[str] = []
        self.results: list[list[Difference]] = []
        self.unknown: set[str] = set()
        self.aliases: list[dict[str, str]] = [{} for _ in clusters]
        # Names of fields that depend on an arbitrary choice of a controller at this point of the sequence.
        self.ignored: set[str] = set()

    def create_namespace(self) -> None:
        path = f"/api/v1/namespaces/{self.namespace}/serviceaccounts/default"
        for server in self.clients:
            server.request_ok("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
            servers.until("the default ServiceAccount exists", partial(server.exists, path))

    def chance(self, probability: float = 0.5) -> bool:
        return self.rng.random() < probability

    def some_of(self, **choices: list[Any]) -> Object:
        """Returns a random value for about half of the given fields."""
        return {field: self.rng.choice(values) for field, values in choices.items() if self.chance()}

    def steps(self, count: int, *operations: Callable[[], object]) -> None:
        for operation in self.rng.choices(operations, k=count):
            operation()

    def write(self, method: str, path: str, body: Any, media: str = "application/json") -> None:
        self.log.append(f"{method} {path.split(f'/{self.namespace}/')[-1]} {json.dumps(body)}")
        ours, theirs = (server.send(method, path, body, media) for server in self.clients)
        if ours.code != theirs.code:
            messages = f"ours: {ours.body.get('message')}; theirs: {theirs.body.get('message')}"
            self.record([(f"{method} response: {ours.code} {theirs.code}", messages)])
        # Scenarios send only well-formed requests, but a quota, a budget or a missing object can reject them.
        assert theirs.code not in (400, 422), f"{self.name}: {self.log[-1]}: {theirs.body}"
        self.settle()

    def create(self, kind: str, name: str, metadata: Object | None = None, **fields: Any) -> None:
        metadata = {"name": name, **(metadata or {})}
        if kind in CLUSTER_SCOPED:
            metadata["labels"] = {SEQUENCE_LABEL: self.namespace, **metadata.get("labels", {})}
        api_version = re.sub(r"^/apis?/", "", RESOURCES[kind][0])
        obj = {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}
        self.write("POST", path_of(kind, self.namespace), obj)

    def patch(self, kind: str, name: str, **fields: Any) -> None:
        self.write("PATCH", path_of(kind, self.namespace, name), fields, servers.MERGE_PATCH)

    def delete(self, kind: str, name: str, propagation: str = "Background") -> None:
        self.write("DELETE", path_of(kind, self.namespace, name), {"propagationPolicy": propagation})

    def pods(self, pod_filter: PodFilter) -> list[list[Object]]:
        """Returns the matching pods of each cluster, in corresponding order."""
        return [
            sorted((obj for obj in cluster.objects_in(self.namespace) if obj["kind"] == "Pod" and pod_filter(obj)), key=sort_key)
            for cluster in self.clusters
        ]

    def on_one_pod(self, title: str, pod_filter: PodFilter, action: PodAction) -> None:
        """Applies `action` to one matching pod, if there is one. Both results of `action` must be equal."""
        fraction = self.rng.random()
        pods = self.pods(pod_filter)
        if not all(pods):
            return
        chosen = [candidates[int(fraction * len(candidates))] for candidates in pods]
        self.log.append(f"{title} {chosen[0]['metadata']['name']}")
        ours, theirs = (action(server, pod) for server, pod in zip(self.clients, chosen, strict=True))
        if ours != theirs:
            self.record([(f"{title} response: {ours} {theirs}", "")])
        self.settle()

    def on_all_pods(self, title: str, pod_filter: PodFilter, action: PodAction) -> bool:
        """Applies `action` to all matching pods, and returns True if there was one."""
        pods = self.pods(pod_filter)
        if not any(pods):
            return False
        self.log.append(f"{title} {len(pods[0])} pods")
        for server, matching in zip(self.clients, pods, strict=True):
            for pod in matching:
                action(server, pod)
        self.settle()
        return True

    def start_pods(self) -> bool:
        return self.on_all_pods("start", is_starting, run_pod)

    def remove_pods(self) -> bool:
        return self.on_all_pods("remove", is_stopping, remove_pod)

    def converge(self) -> None:
        """Starts new pods and removes terminating pods until the controllers have nothing left to do."""
        for _ in range(MAX_CONVERGE_ROUNDS):
            if not self.remove_pods() and not self.start_pods():
                return
        raise TimeoutError(f"{self.name}: the controllers keep replacing pods")

    def differences(self) -> list[tuple[str, str]]:
        ours, theirs = (
            snapshot(cluster.objects_in(self.namespace), aliases, self.ignored)
            for cluster, aliases in zip(self.clusters, self.aliases, strict=True)
        )
        found = []
        for name in sorted(ours.keys() | theirs.keys()):
            kind = name.split("/")[0]
            if name not in ours or name not in theirs:
                presence = "present absent" if name in ours else "absent present"
                found.append((f"{kind}: {presence}", f"{name} {json.dumps(ours.get(name) or theirs.get(name))[:300]}"))
                continue
            for field, our_value, their_value in differing_fields(ours[name], theirs[name]):
                found.append((f"{kind} {field}: {json.dumps(our_value)} {json.dumps(their_value)}", name))
        return found

    def settle(self) -> None:
        """Waits until both clusters are quiescent, and records how they differ."""
        started = time.monotonic()
        while True:
            time.sleep(POLL_INTERVAL_SECONDS)
            last_change = max(started, *(cluster.last_change[self.namespace] for cluster in self.clusters))
            quiet_periods = (time.monotonic() - last_change) / self.quiet_seconds
            if time.monotonic() - started > SETTLE_TIMEOUT_SECONDS:
                self.record([("objects keep changing", ""), *self.differences()])
            if quiet_periods < 1:
                continue
            found = self.differences()
            new = {difference.summary for difference in self.report.unknown(self.titled(found))} - self.unknown
            if quiet_periods >= DIFFERENCE_QUIET_PERIODS or not new:
                self.record(found)
                return
            time.sleep(self.quiet_seconds)

    def titled(self, found: list[tuple[str, str]]) -> list[Difference]:
        scenario = self.name.split("-")[0]
        return [Difference(f"{scenario} {summary}", f"{self.name}, step {len(self.log)}: {detail}") for summary, detail in found]

    def record(self, found: list[tuple[str, str]]) -> None:
        self.results.append(self.titled(found))
        self.unknown |= {difference.summary for difference in self.report.unknown(self.results[-1])}
        if any(DIVERGENCE.match(difference.summary) for difference in self.results[-1]):
            raise Diverged
