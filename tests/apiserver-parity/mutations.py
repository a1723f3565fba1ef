"""Seeded mutations of a valid object, generated from the OpenAPI v3 schema of its kind."""

import copy
import random
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from servers import Object, Server

FieldPath = tuple[str | int, ...]

# A generated value includes optional fields only down to this depth, which also ends recursive schemas.
MAX_OPTIONAL_DEPTH = 3
# The expected number of optional fields in a generated value. With more, hardly any value would be valid.
OPTIONAL_FIELDS = 1.5
# The probability that a string is chosen without regard to its field, and that a mutation removes a field.
ARBITRARY_PROBABILITY = 0.15
REMOVAL_PROBABILITY = 0.1
# Fields that identify the request or that only the server writes.
RESERVED_FIELDS = {"apiVersion", "kind", "status"}
WRITABLE_METADATA = {"name", "generateName", "labels", "annotations", "finalizers", "ownerReferences"}
# Types in which only one member can be set, with the object fields that are not members.
UNIONS = {
    "EnvVarSource": [],
    "LifecycleHandler": [],
    "PersistentVolumeSpec": ["capacity", "claimRef", "nodeAffinity"],
    "Probe": [],
    "Volume": [],
    "VolumeProjection": [],
}

ARBITRARY_STRINGS = ["a", "b", "3a", "", "A_b", "a.example.com", "example.com/a", "/a", "*", "a" * 64]
# Names that tell the name formats apart, and names at and above each length limit: CronJobs, DNS labels and subdomains.
BOUNDARY_NAMES = ["3a", "3", "a.b", "a-", "A", "a:b", *("a" * (limit + excess) for limit in (52, 63, 253) for excess in (0, 1))]
INTEGERS = [0, 1, 1, 2, 2, 3, 10, 100, 3600, 70000, -1]
QUANTITIES = ["0", "1", "2", "100m", "0.5", "1500m", "1Gi", "1024Mi", "1e3", "0.0001", "-1"]
RESOURCE_NAMES = ["cpu", "cpu", "memory", "memory", "storage", "ephemeral-storage", "hugepages-2Mi", "example.com/thing", "pods"]
STRINGS_BY_TYPE = {
    "Time": ["2026-01-01T00:00:00Z", "2026-01-03T01:00:00+01:00"],
    "MicroTime": ["2026-01-01T00:00:00.000000Z", "2026-01-03T00:00:00.500000Z"],
    "Quantity": QUANTITIES,
}
# Plausible values for the strings that the schema does not describe, by the name of their field. The first match wins.
STRINGS_BY_FIELD = {
    r"operator": ["In", "NotIn", "Exists", "DoesNotExist"],
    r"status": ["True", "False", "Unknown"],
    r".*(cidrs?|CIDRs?|Ranges)|except": ["10.5.0.0/24", "10.5.0.1/24", "fd05::/64", "010.5.0.0/24"],
    r"ips?|.*IPs?|addresses|nameservers": ["10.5.0.1", "fd05::1", "010.5.0.1", "::ffff:10.5.0.1", "fd05:0::1", "127.0.0.1"],
    r"fieldPath": ["metadata.name", "metadata.labels['a']", "spec.nodeName", "status.podIP", "metadata.labels"],
    r"resource|resourceName": ["cpu", "memory", "limits.cpu", "requests.memory", "pods"],
    r"restartPolicy": ["Always", "Never", "OnFailure", "NotRequired", "RestartContainer"],
    r".*[pP]ath": ["/a", "/b", "a", "a/../b"],
    r".*[eE]xpression|rule": ["true", "1 == 1", "'a'", "("],
    r"apiVersion": ["v1", "apps/v1"],
    r"kind": ["Pod", "Deployment", "PersistentVolumeClaim"],
    r"containerName|container": ["main", "first"],
    r"image|reference": ["none", "none:1", "none:latest"],
    r"(mis)?matchLabelKeys": ["a", "hash", "tenant"],
    r"finalizers": ["example.com/a", "orphan", "foregroundDeletion", "a"],
    r"driver|driverName|host|hostname|hosts": ["a.example.com", "a"],
    r"name": ["a", "b", "3a", "main"],
}


class Field(NamedTuple):
    path: FieldPath
    schema: Object
    # The other members of the field's union that are set.
    alternatives: list[str]


class Mutation(NamedTuple):
    path: FieldPath
    # The new value, or None to remove the field.
    value: Any
    # Sibling fields to remove.
    replaces: list[str]

    def changes(self) -> list[tuple[FieldPath, Any]]:
        return [(self.path, self.value), *(((*self.path[:-1], name), None) for name in self.replaces)]

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path))}={self.value!r}" + "".join(f" -{name}" for name in self.replaces)


def mutated(obj: Object, mutations: list[Mutation], keep_null: bool = False) -> Object:
    """Returns a mutated copy of `obj`. With `keep_null`, a removed field is null, as in a merge patch."""
    result = copy.deepcopy(obj)
    for path, value in (change for mutation in mutations for change in mutation.changes()):
        parent: Any = result
        try:
            for step in path[:-1]:
                parent = parent[step]
            if value is None and not keep_null:
                del parent[path[-1]]
            else:
                parent[path[-1]] = copy.deepcopy(value)
        except (LookupError, TypeError):
            # The field is absent, for example because an earlier mutation replaced its parent.
            continue
    return result


class Schema:
    """The schema of one kind."""

    def __init__(self, server: Server, api_version: str, kind: str) -> None:
        group, _, version = api_version.rpartition("/")
        document = server.request_ok("GET", f"/openapi/v3/{'apis' if group else 'api'}/{api_version}")
        self.types: Object = document["components"]["schemas"]
        identity = {"group": group, "version": version, "kind": kind}
        self.root = next(it for it in self.types.values() if identity in it.get("x-kubernetes-group-version-kind", []))

    def resolve(self, schema: Object) -> tuple[str, Object]:
        """Follows a reference, and returns the unqualified type name with the schema."""
        reference = schema.get("allOf", [schema])[0].get("$ref")
        if not reference:
            return "", schema
        name = reference.rsplit("/", 1)[1]
        return name.rsplit(".", 1)[1], self.types[name]

    def fields(self, value: Any, schema: Object, path: FieldPath) -> Iterator[Field]:
        """Yields every field that the schema allows in the objects within `value`, whether or not it is set."""
        type_name, schema = self.resolve(schema)
        if isinstance(value, list) and "items" in schema:
            for index, item in enumerate(value):
                yield from self.fields(item, schema["items"], (*path, index))
        elif isinstance(value, dict):
            properties = schema.get("properties", {})
            members = [
                name for name in properties if "allOf" in properties[name] and name not in UNIONS.get(type_name, list(properties))
            ]
            for name, field_schema in sorted(properties.items()):
                if path[-1:] == ("metadata",) and name not in WRITABLE_METADATA:
                    continue
                alternatives = [other for other in members if name in members and other != name and other in value]
                yield Field((*path, name), field_schema, alternatives)
                yield from self.fields(value.get(name), field_schema, (*path, name))

    def boundary_mutations(self, obj: Object) -> Iterator[Mutation]:
        """Yields every boundary name for each `name` field, and an empty object for each field that takes an object."""
        covered = set()
        for path, schema, alternatives in self.fields(obj, self.root, ()):
            # One item of a list stands for all of them.
            field_names = tuple(step for step in path if isinstance(step, str))
            if field_names in covered or path[0] in RESERVED_FIELDS:
                continue
            covered.add(field_names)

            if self.resolve(schema)[1].get("type") == "object":
                yield Mutation(path, {}, alternatives)
            elif path[-1] == "name":
                yield from (Mutation(path, name, alternatives) for name in BOUNDARY_NAMES)

    def mutations(self, obj: Object, rng: random.Random, of_status: bool) -> list[Mutation]:
        """Returns one to three mutations, either of the object's status or of the rest of the object."""
        fields = [field for field in self.fields(obj, self.root, ()) if field.path not in (("metadata",), ("status",))]
        if of_status:
            fields = [field for field in fields if field.path[0] == "status"]
        else:
            fields = [field for field in fields if field.path[0] not in RESERVED_FIELDS]
        # Metadata is validated by the same code for all kinds, and every volume has the same 30 alternatives.
        weights = [0.3 if "metadata" in field.path or field.alternatives else 1 for field in fields]
        mutations = []
        for path, schema, alternatives in rng.choices(fields, weights, k=rng.choice([1, 1, 2, 3])):
            value = None if rng.random() < REMOVAL_PROBABILITY else self.generate(schema, str(path[-1]), rng, 0)
            mutations.append(Mutation(path, value, alternatives))
        return mutations

    def generate(self, schema: Object, field: str, rng: random.Random, depth: int) -> Any:
        """Returns a well-typed value for the field named `field`."""
        type_name, schema = self.resolve(schema)
        if type_name in STRINGS_BY_TYPE:
            return rng.choice(STRINGS_BY_TYPE[type_name])
        if type_name == "IntOrString":
            return rng.choice([0, 1, 2, 80, -1, "0%", "50%", "200%", "web"])
        match schema.get("type"):
            case "boolean":
                return rng.random() < 0.6
            case "integer" | "number":
                return rng.choice(INTEGERS)
            case "string":
                return generate_string(schema, field, rng)
            case "array":
                return [self.generate(schema["items"], field, rng, depth) for _ in range(rng.choice([0, 1, 1, 1, 1, 2]))]
        if values := schema.get("additionalProperties"):
            keys = RESOURCE_NAMES if self.resolve(values)[0] == "Quantity" else ["a", "hash", "tenant", "example.com/a"]
            return {key: self.generate(values, "", rng, depth + 1) for key in rng.sample(keys, rng.choice([0, 1, 1, 2]))}

        properties = schema.get("properties", {})
        optional = [name for name in sorted(properties) if type_name != "ObjectMeta" or name in WRITABLE_METADATA]
        probability = min(0.7, OPTIONAL_FIELDS / len(optional)) if optional and depth < MAX_OPTIONAL_DEPTH else 0
        names = [name for name in optional if name in schema.get("required", []) or rng.random() < probability]
        return {name: self.generate(properties[name], name, rng, depth + 1) for name in names}


def generate_string(schema: Object, field: str, rng: random.Random) -> str:
    if schema.get("format") == "byte":
        return rng.choice(["YQ==", ""])
    if rng.random() < ARBITRARY_PROBABILITY:
        return rng.choice(ARBITRARY_STRINGS)
    if "enum" in schema:
        return str(rng.choice(schema["enum"]))
    for pattern, values in STRINGS_BY_FIELD.items():
        if re.fullmatch(pattern, field):
            return rng.choice(values)
    return rng.choice(["a", "b"])
