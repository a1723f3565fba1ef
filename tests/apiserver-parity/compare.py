"""Sends the same writes to a Trireme cluster without nodes and to kube-apiserver. Both must accept each write, or
reject it in an equivalent manner.

Usage: compare.py KUBECONFIG BIN_DIR [KIND...], where BIN_DIR contains kube-apiserver and etcd.

Each field of each object in the YAML files is mutated in several ways, one at a time, and sent as a dry
run: as a create, as an update of the stored object, and as a status update. Two rejections are equivalent if they
have the same status code and their causes have a field path in common. The comparison ignores list indices and path
segments that one side omits, as Kubernetes often does.

Each line of expressions.txt is a CRD validation rule. Both servers must reject it, or evaluate it to the same
result: true, false or an error. differences.txt lists the known differences and their reasons.
"""

import itertools
import json
import pathlib
import re
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from typing import Any

import yaml

import servers
from mutations import FieldPath
from report import Difference, Report, skip
from servers import Object, Response, Server

HERE = pathlib.Path(__file__).parent
NAMESPACE = "parity"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
MISSING = object()
# Longer than any valid name.
LONG = "a" * 300

# The method, path, body and media type of a request.
Request = tuple[str, str, Any, str]
# The name of a comparison, and the result of each server if they differ.
Comparison = tuple[str, list[str] | None]


def variants(value: Any) -> Iterator[tuple[str, Any]]:
    """Yields named replacements for a value."""
    yield "missing", MISSING
    if isinstance(value, bool):
        yield "opposite", not value
    elif isinstance(value, int):
        yield from {"zero": 0, "negative": -1, "large": 2**31 - 1}.items()
    elif isinstance(value, str):
        yield from {"empty": "", "other": "other", "wrong": "Not/../right %", "negative": "-1", "long": LONG}.items()
    elif isinstance(value, list) and value:
        yield from {"empty": [], "duplicate": value + value[:1]}.items()
    elif isinstance(value, dict) and value:
        yield "empty", {}


def changes(value: Any, field_path: FieldPath = ()) -> Iterator[tuple[FieldPath, str, Any]]:
    """Yields (field path, variant name, variant) for every value nested in `value`."""
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for step, inner in children:
        for name, variant in variants(inner):
            if variant != inner:
                yield (*field_path, step), name, variant
        yield from changes(inner, (*field_path, step))


def changed(obj: Any, field_path: FieldPath, variant: Any) -> Any:
    obj = obj.copy()
    if len(field_path) > 1:
        obj[field_path[0]] = changed(obj[field_path[0]], field_path[1:], variant)
    elif variant is MISSING:
        del obj[field_path[0]]
    else:
        obj[field_path[0]] = variant
    return obj


def fields(response: Object) -> list[list[str]]:
    """Returns the segments of each field path in a rejection, without list indices."""
    causes = response.get("details", {}).get("causes", [])
    return [re.sub(r"\[[^]]*\]", "", cause["field"]).lower().split(".") for cause in causes if cause.get("field")]


def is_subsequence(short: list[str], long: list[str]) -> bool:
    rest = iter(long)
    return all(step in rest for step in short)


def equivalent(ours: Response, theirs: Response) -> bool:
    if ours.code < 300 or ours.code != theirs.code:
        return ours.code == theirs.code
    left = fields(ours.body)
    right = fields(theirs.body)
    return left == right or any(is_subsequence(a, b) or is_subsequence(b, a) for a in left for b in right)


def collection(server: Server, obj: Object) -> str | None:
    """Returns the collection URL for the object's kind, or None if the kind cannot be created."""
    version = obj["apiVersion"]
    base = f"/apis/{version}" if "/" in version else "/api/v1"
    for found in server.request("GET", base)[1].get("resources", []):
        if found["kind"] == obj["kind"] and "/" not in found["name"] and "create" in found["verbs"]:
            return f"{base}/namespaces/{NAMESPACE}/{found['name']}" if found["namespaced"] else f"{base}/{found['name']}"
    return None


def writes(clients: list[Server], obj: Object) -> Iterator[tuple[str, Request]]:
    """Yields (name, request) for each write. Stores the object after the creates and before the updates."""
    for server in clients:
        path = servers.until(f"{obj['kind']} is served", partial(collection, server, obj))
    status = obj.pop("status", None)
    title = f"{obj['kind']}/{obj['metadata'].get('name', '')}"
    mutations = [it for it in changes(obj) if it[0][0] not in ("apiVersion", "kind")]

    def name(verb: str, field_path: FieldPath, variant: str) -> str:
        return f"{title} {verb} {'.'.join(map(str, field_path))} {variant}"

    def patch(part: str, operation: Object) -> Request:
        return "PATCH", f"{path}/{obj['metadata']['name']}{part}?dryRun=All", [operation], "application/json-patch+json"

    for field_path, variant_name, variant in mutations:
        body = changed(obj, field_path, variant)
        yield name("create", field_path, variant_name), ("POST", f"{path}?dryRun=All", body, "application/json")
    for server in clients:
        server.request_ok("POST", path, obj)
    if "name" not in obj["metadata"]:
        return
    for field_path, variant_name, variant in mutations:
        if field_path[0] != "stringData":
            pointer = "".join("/" + str(step).replace("/", "~1") for step in field_path)
            operation = (
                {"op": "remove"}
                if variant is MISSING
                else {"op": "replace" if isinstance(field_path[-1], int) else "add", "value": variant}
            )
            yield name("update", field_path, variant_name), patch("", {"path": pointer, **operation})
    applied = f"{path}/{obj['metadata']['name']}?dryRun=All&fieldManager=parity&force=true&fieldValidation=Ignore"
    yield f"{title} apply unknown", ("PATCH", applied, {**obj, "unknown": 1}, "application/apply-patch+yaml")
    if status:
        for server in clients:
            server.request_ok(*patch("/status", {"op": "add", "path": "/status", "value": status}))
        for field_path, variant_name, variant in changes(status):
            yield (
                name("status", field_path, variant_name),
                patch("/status", {"op": "add", "path": "/status", "value": changed(status, field_path, variant)}),
            )


def valid_objects(reference: Server) -> list[Object]:
    files = ["pods.yaml", "objects.yaml"]
    if reference.version() == servers.TARGET_VERSION:
        files.append("newer.yaml")
    else:
        skip(f"the objects in newer.yaml require kube-apiserver {servers.TARGET_VERSION}")
    # The round trip through JSON turns YAML aliases into copies.
    return [json.loads(json.dumps(obj)) for file in files for obj in yaml.safe_load((HERE / file).read_text())]


def objects(clients: list[Server], kinds: list[str]) -> Iterator[Comparison]:
    """Yields the name of each write with both responses if they differ, or with None if they match."""
    for obj in valid_objects(clients[1]):
        for name, request in writes(clients, obj) if not kinds or obj["kind"] in kinds else ():
            responses = [server.send(*request) for server in clients]
            text = [
                f"{code} {body.get('message', '') if code >= 300 else ''}".replace(LONG, "aaa…") for code, body, _ in responses
            ]
            yield name, None if equivalent(*responses) else text


def crd(rules: list[Object]) -> Object:
    string_schema = {"type": "string", "maxLength": 100}
    properties = {
        "text": string_schema,
        "absent": string_schema,
        "x-y": string_schema,
        "namespace": string_schema,
        "number": {"type": "integer"},
        "real": {"type": "number"},
        "flag": {"type": "boolean"},
        "either": {"x-kubernetes-int-or-string": True, "maxLength": 100},
        "time": {"type": "string", "format": "date-time"},
        "span": {"type": "string", "format": "duration"},
        "raw": {"type": "string", "format": "byte", "maxLength": 100},
        "list": {"type": "array", "maxItems": 10, "items": {"type": "integer"}},
        "set": {"type": "array", "maxItems": 10, "items": string_schema, "x-kubernetes-list-type": "set"},
        "map": {"type": "object", "maxProperties": 10, "additionalProperties": string_schema},
    }
    spec = {"type": "object", "properties": properties, "x-kubernetes-validations": rules}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "rules.parity.example.com"},
        "spec": {
            "group": "parity.example.com",
            "scope": "Cluster",
            "names": {"plural": "rules", "kind": "Rule"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }


def evaluate_rules(server: Server, lines: list[str]) -> dict[str, tuple[str, str]]:
    """Returns a server's result for each expression."""
    spec = {"text": "Hello, world", "x-y": "a", "namespace": "b", "number": 7, "real": 2.5, "flag": True, "either": "10%"}
    spec |= {
        "time": "2026-03-04T05:06:07Z",
        "span": "90m",
        "raw": "YWJj",
        "list": [3, 1, 2],
        "set": ["a", "b"],
        "map": {"a": "1", "b": "2"},
    }
    found = {}
    for line in lines:
        code, response = server.request("POST", f"{CRDS}?dryRun=All", crd([{"rule": line}]))
        found[line] = ("true", "") if code == 201 else ("refused", response["message"][-300:])
    rules = [{"rule": line, "message": f"<{index}>"} for index, line in enumerate(lines) if found[line][0] == "true"]
    server.request_ok("POST", CRDS, crd(rules))
    path = "/apis/parity.example.com/v1/rules"
    obj = {"apiVersion": "parity.example.com/v1", "kind": "Rule", "metadata": {"name": "a"}}
    servers.until("the CRD is served", lambda: server.request("GET", path)[0] == 200)
    for cause in server.request("POST", f"{path}?dryRun=All", {**obj, "spec": spec})[1]["details"]["causes"]:
        text = cause["message"]
        line = lines[int(re.findall(r"<(\d+)>", text)[-1])]
        found[line] = ("false" if re.fullmatch(r'Invalid value(: "object")?: <\d+>', text) else "error", text)
    return found


def expressions(clients: list[Server]) -> Iterator[Comparison]:
    lines = [line for line in (HERE / "expressions.txt").read_text().splitlines() if line and not line.startswith("#")]
    ours, theirs = (evaluate_rules(server, lines) for server in clients)
    for line in lines:
        yield f"CEL {line}", None if ours[line][0] == theirs[line][0] else [" ".join(it[line]) for it in (ours, theirs)]


def create_namespace(clients: list[Server]) -> None:
    for server in clients:
        server.request_ok(
            "POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
        )
        # Create the default ServiceAccount, because kube-apiserver runs without controllers.
        server.request("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})


def compare(clients: list[Server], kinds: list[str]) -> bool:
    """Returns True if all differences are known and every known difference still occurs."""
    create_namespace(clients)
    report = Report("writes", clients[1].version())
    results = itertools.chain(objects(clients, kinds), expressions(clients) if not kinds or "CEL" in kinds else ())
    for name, responses in results:
        differences = []
        if responses:
            ours, theirs = responses
            summary = f"{name}: {ours.split()[0]} {theirs.split()[0]}"
            differences.append(Difference(summary, f"ours:   {ours[:600]!r}\n  theirs: {theirs[:600]!r}"))
        report.record(differences)
    return report.finish(exhaustive=not kinds)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, servers.theirs(sys.argv[2], scratch) as kubernetes:
        sys.exit(0 if compare([servers.ours(sys.argv[1], scratch), kubernetes], sys.argv[3:]) else 1)
