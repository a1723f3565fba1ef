"""The EndpointSlices and Endpoints of a Service."""

import itertools
from functools import partial

from cluster import exit_pod
from scenarios.templates import LABELS, SHARED_NODES, delete_one, fail_readiness_of_one, pod_spec, remove_one, start_one
from sequence import Sequence, is_active
from servers import Object


def endpoints(sequence: Sequence) -> None:
    addresses = itertools.count(1)

    def add_pod() -> None:
        address = next(addresses)
        spec = pod_spec(node=sequence.rng.choice(list(SHARED_NODES)), **sequence.some_of(hostname=["own"], subdomain=["main"]))
        spec["containers"][0] |= sequence.some_of(ports=[[{"name": "web", "containerPort": port}] for port in (8080, 8081)])
        sequence.create("Pod", f"pod-{address}", {"labels": LABELS | {"address": str(address)}}, spec=spec)
        start_one(sequence)

    def random_spec() -> Object:
        ports = [{"name": "a", "port": 80, "targetPort": sequence.rng.choice([80, "web"])}]
        if sequence.chance():
            ports.append({"name": "b", "port": 53, "protocol": "UDP", "appProtocol": "dns"})
        return {
            "ports": ports,
            "publishNotReadyAddresses": sequence.chance(0.3),
            "trafficDistribution": sequence.rng.choice([None, "PreferSameZone", "PreferSameNode"]),
        }

    def change_service() -> None:
        sequence.patch("Service", "main", spec=random_spec(), metadata={"labels": {"tier": sequence.rng.choice(["a", None])}})

    def relabel_pod() -> None:
        sequence.patch("Pod", "pod-1", metadata={"labels": {"app": sequence.rng.choice(["main", "other"])}})

    def finish_pod() -> None:
        sequence.on_one_pod("succeed", is_active, partial(exit_pod, exit_code=0))

    sequence.create("Service", "main", spec={"selector": LABELS} | random_spec() | sequence.some_of(clusterIP=["None"]))
    add_pod()
    pod_operations = [partial(operation, sequence) for operation in (fail_readiness_of_one, delete_one, remove_one)]
    sequence.steps(10, add_pod, add_pod, change_service, change_service, relabel_pod, finish_pod, *pod_operations)
    sequence.delete("Service", "main")
