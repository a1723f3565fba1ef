"""Binding of PersistentVolumeClaims, and the scheduling of pods that use them."""

import itertools

from scenarios.templates import ZONE, pod_spec
from sequence import Sequence
from servers import Object

DRIVER = "disk.example.com"


def volume_spec(sequence: Sequence, number: int, access_modes: list[str]) -> Object:
    # Each volume has its own size, so that the best match for a claim is unique.
    return {
        "storageClassName": sequence.namespace,
        "accessModes": access_modes,
        "capacity": {"storage": f"{sequence.rng.randint(1, 3) * 1024 + number}Mi"},
        "csi": {"driver": DRIVER, "volumeHandle": f"{sequence.namespace}-{number}"},
    }


def claim_spec(sequence: Sequence, size: str, access_mode: str) -> Object:
    return {"storageClassName": sequence.namespace, "accessModes": [access_mode], "resources": {"requests": {"storage": size}}}


def binding(sequence: Sequence) -> None:
    numbers = itertools.count(1)
    claims: list[str] = []

    def variation() -> Object:
        fields = sequence.some_of(volumeAttributesClassName=["fast", "fast", "slow"])
        return fields | ({"volumeMode": "Block"} if sequence.chance(0.15) else {})

    def add_volume() -> None:
        number = next(numbers)
        access_modes = sequence.rng.choice([["ReadWriteOnce"], ["ReadWriteOnce", "ReadWriteMany"]])
        metadata = {"labels": sequence.some_of(tier=["gold"])}
        spec = volume_spec(sequence, number, access_modes) | variation()
        sequence.create("PersistentVolume", f"{sequence.namespace}-{number}", metadata, spec=spec)

    def add_claim() -> None:
        spec = claim_spec(
            sequence, sequence.rng.choice(["1Gi", "2Gi"]), sequence.rng.choice(["ReadWriteOnce"] * 3 + ["ReadWriteMany"])
        )
        if sequence.chance(0.2):
            spec["selector"] = {"matchLabels": {"tier": "gold"}}
        claims.append(f"claim-{next(numbers)}")
        sequence.create("PersistentVolumeClaim", claims[-1], spec=spec | variation())

    def delete_claim() -> None:
        sequence.delete("PersistentVolumeClaim", sequence.rng.choice(claims))

    def delete_volume() -> None:
        sequence.delete("PersistentVolume", f"{sequence.namespace}-{sequence.rng.randint(1, 6)}")

    # All volumes come first, because several pending claims would race for a new volume.
    for _ in range(6):
        add_volume()
    add_claim()
    sequence.steps(8, add_claim, add_claim, add_claim, delete_claim, delete_volume)


def zones(sequence: Sequence) -> None:
    mode = sequence.rng.choice(["Immediate", "WaitForFirstConsumer"])
    sequence.create("StorageClass", sequence.namespace, provisioner="kubernetes.io/no-provisioner", volumeBindingMode=mode)
    for number in range(3):
        zone = sequence.rng.choice("abc")
        spec = volume_spec(sequence, number, ["ReadWriteOnce"])
        labels = {}
        if mode == "Immediate" and sequence.chance(0.7):
            labels[ZONE] = zone
        else:
            term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
        sequence.create("PersistentVolume", f"{sequence.namespace}-{number}", {"labels": labels}, spec=spec)

    for number in range(3):
        name = f"user-{number}"
        sequence.create("PersistentVolumeClaim", name, spec=claim_spec(sequence, "1Gi", "ReadWriteOnce"))
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
        sequence.create("Pod", name, spec=pod_spec(node=f"node-{sequence.rng.choice('abc')}", volumes=volumes))
    sequence.delete("PersistentVolumeClaim", "user-0")
    sequence.delete("Pod", "user-0")
    sequence.remove_pods()
