"""Describes the objects of a namespace without the names, hashes, UIDs and times that differ between clusters."""

import collections
import json
import re
from collections.abc import Collection
from typing import Any

from servers import Object

# Fields that are omitted at any depth. Messages quote generated names.
OMITTED_FIELDS = re.compile(r"message|uid|resourceVersion|containerStatuses|last\w+Time|.*last-change-trigger-time")
# Fields of which only the presence is compared.
OPAQUE_FIELDS = re.compile(r"startTime|completionTime|pod-template-hash|.*controller-uid")
# The parts of a spec that controllers, the scheduler or admission write.
SPEC_FIELDS = {
    "Pod": ["nodeName", "hostname", "subdomain", "affinity", "topologySpreadConstraints", "tolerations", "priority"],
    "ReplicaSet": ["replicas", "minReadySeconds"],
    "PersistentVolume": ["claimRef"],
    "PersistentVolumeClaim": ["volumeName", "storageClassName"],
}
TOP_LEVEL_FIELDS = ["revision", "addressType", "ports", "endpoints", "subsets"]
# Lists whose order has no meaning.
UNORDERED_FIELDS = {"endpoints", "ports", "subsets", "addresses", "notReadyAddresses", "tolerations", "finalizers", "owners"}


def image_of(obj: Object) -> str:
    """Returns the image of a pod or of a template. Scenarios use it as the version of a template."""
    spec = obj.get("data", obj).get("spec", {})
    containers = spec.get("template", {}).get("spec", spec).get("containers", [{}])
    return str(containers[0].get("image", ""))


def is_terminating(obj: Object) -> bool:
    return "deletionTimestamp" in obj["metadata"]


def phase_of(pod: Object) -> str:
    return str(pod["status"]["phase"])


def is_ready(pod: Object) -> bool:
    return any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))


def restarts_of(pod: Object) -> int:
    return sum(container["restartCount"] for container in pod["status"].get("containerStatuses", []))


def stable_name(obj: Object) -> str:
    """Returns a name that is the same in both clusters. Interchangeable objects share it."""
    metadata = obj["metadata"]
    labels = metadata.get("labels", {})
    if obj["kind"] == "ControllerRevision" or obj["kind"] == "ReplicaSet" and "pod-template-hash" in labels:
        return image_of(obj)
    if "generateName" not in metadata or "statefulset.kubernetes.io/pod-name" in labels:
        return str(metadata["name"])
    if obj["kind"] == "EndpointSlice":
        ports = sorted(str(port.get("port")) for port in obj.get("ports") or [])
        return "-".join(ports) if obj.get("endpoints") else "placeholder"
    return f"{image_of(obj)}-{labels.get('batch.kubernetes.io/job-completion-index', '')}"


def sort_key(obj: Object) -> tuple[Any, ...]:
    """Returns a key that orders the objects of both clusters in the same way."""
    if obj["kind"] != "Pod":
        return obj["kind"], stable_name(obj)
    metadata = obj["metadata"]
    state = (phase_of(obj), is_ready(obj), is_terminating(obj), restarts_of(obj), metadata.get("generation"))
    ownership = (
        metadata.get("labels", {}).get("app", ""),
        len(metadata.get("ownerReferences", [])),
        metadata.get("finalizers", []),
    )
    failures = sorted(item for item in metadata.get("annotations", {}).items() if item[0].endswith("failure-count"))
    conditions = sorted(condition["type"] for condition in obj["status"].get("conditions", []))
    return obj["kind"], stable_name(obj), state, ownership, failures, conditions, obj["spec"].get("nodeName", "")


def normalized(value: Any, field: str, aliases: dict[str, str], ignored: Collection[str]) -> Any:
    if OPAQUE_FIELDS.fullmatch(field):
        return "set"
    if field == "conditions" and isinstance(value, list):
        value = {condition["type"]: condition for condition in value}
    if field == "disruptedPods":
        return len(value)
    if isinstance(value, dict):
        fields = {
            name: normalized(inner, name, aliases, ignored)
            for name, inner in value.items()
            if inner is not None and name not in ignored and not OMITTED_FIELDS.fullmatch(name)
        }
        return {name: inner for name, inner in fields.items() if inner not in ([], {})}
    if isinstance(value, list):
        items = [normalized(item, "", aliases, ignored) for item in value]
        return sorted(items, key=lambda item: json.dumps(item, sort_keys=True)) if field in UNORDERED_FIELDS else items
    return aliases.get(value, value) if isinstance(value, str) else value


def describe(obj: Object) -> Object:
    metadata = obj["metadata"]
    status = dict(obj.get("status", {}))
    description = {
        "generation": metadata.get("generation"),
        "terminating": is_terminating(obj),
        "labels": metadata.get("labels"),
        "annotations": metadata.get("annotations"),
        "finalizers": metadata.get("finalizers"),
        "owners": metadata.get("ownerReferences"),
        "spec": {field: obj["spec"].get(field) for field in SPEC_FIELDS.get(obj["kind"], [])},
        "status": status,
    }
    description |= {field: obj.get(field) for field in TOP_LEVEL_FIELDS}
    if obj["kind"] == "ConfigMap" and is_terminating(obj):
        # The garbage collector removes a reference only if it sees that owner deleted before the other owners.
        del description["owners"]
    if obj["kind"] == "EndpointSlice" or obj["kind"] == "ReplicaSet" and "pod-template-hash" in metadata.get("labels", {}):
        # The number of writes by a controller depends on timing, so only the lag of the status is compared.
        generation = description.pop("generation")
        status["generationsBehind"] = generation - status.pop("observedGeneration", generation)
    return description


def snapshot(objects: list[Object], aliases: dict[str, str], ignored: Collection[str]) -> Object:
    """Returns a description of each object by kind and stable name, without the fields named in `ignored`.

    `aliases` collects the stable name of each generated name, because references can outlive an object.
    """
    for obj in objects:
        aliases[obj["metadata"]["name"]] = stable_name(obj)
        if obj["kind"] == "ControllerRevision":
            aliases[obj["metadata"]["name"].rsplit("-", 1)[1]] = stable_name(obj)

    descriptions = {}
    counts: collections.Counter[str] = collections.Counter()
    for obj in sorted(objects, key=sort_key):
        if obj["metadata"]["name"] == "kube-root-ca.crt":
            continue
        name = f"{obj['kind']}/{stable_name(obj)}"
        counts[name] += 1
        descriptions[f"{name}#{counts[name]}"] = normalized(describe(obj), "", aliases, ignored)
    return descriptions
