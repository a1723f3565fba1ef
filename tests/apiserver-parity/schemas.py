"""Checks that kubernetes-validate (PyPI) and a Trireme cluster agree on which generated objects are well-formed.

Usage: schemas.py KUBECONFIG. An object with all fields is generated for each kind, once from the cluster's OpenAPI
document and once from that package's schemas. It is then corrupted by adding an unknown field or changing the type
of a field.
"""

import importlib.resources
import json
import random
import sys
import tempfile

import kubernetes_validate
from kubernetes_validate.utils import ValidationError

import compare
import servers

VERSION = "1.36"
# Number of corrupted copies of each generated object, per type of corruption.
CORRUPTIONS = 3
SAMPLE_STRINGS = {"byte": "YQ==", "date-time": "2026-01-01T00:00:00.000000Z"}


def type_meta(schema):
    gvk = schema["x-kubernetes-group-version-kind"][0]
    return {"apiVersion": f"{gvk['group']}/{gvk['version']}".lstrip("/"), "kind": gvk["kind"]}


def generate(schema, types, ancestors=()):
    """Generates a value for a schema. Returns None where a type would contain itself."""
    if "$ref" in schema:
        name = schema["$ref"].rsplit("/", 1)[1]
        return None if name in ancestors else generate(types[name], types, (*ancestors, name))
    schema_type = schema.get("oneOf", [schema])[0].get("type", "object")
    schema_type = schema_type if isinstance(schema_type, str) else schema_type[0]
    if schema_type == "array":
        item = generate(schema["items"], types, ancestors)
        return None if item is None else [item]
    if schema_type != "object":
        text = schema["enum"][0] if "enum" in schema else SAMPLE_STRINGS.get(schema.get("format"), "1")
        return {"string": text, "integer": 1, "number": 1.5, "boolean": True}[schema_type]
    children = schema.get("properties") or ({"a": schema["additionalProperties"]} if schema.get("additionalProperties") else {})
    generated = {name: generate(inner, types, ancestors) for name, inner in children.items()}
    if "x-kubernetes-group-version-kind" in schema:
        generated |= type_meta(schema)
    return {name: value for name, value in generated.items() if value is not None}


def corruptions(obj, rng):
    leaves = [field_path for field_path, variant_name, _ in compare.changes(obj) if variant_name in ("wrong", "large", "opposite") and len(field_path) > 1]
    for field_path in rng.choices(leaves, k=CORRUPTIONS):
        yield f"{field_path} is a list", compare.changed(obj, field_path, [[]])
    for field_path in rng.choices(leaves, k=CORRUPTIONS):
        if isinstance(field_path[-1], str):
            yield f"{field_path[:-1]} has an unknown field", compare.changed(obj, (*field_path[:-1], "unknown"), [[]])


def main(server):
    folder = importlib.resources.files(kubernetes_validate) / f"kubernetes-json-schema/v{VERSION}.0-local-strict"
    theirs = json.loads((folder / "_definitions.json").read_text())["$defs"]
    ours = server.request_ok("GET", "/openapi/v2")["definitions"]
    server.request_ok("POST", "/api/v1/namespaces", {"metadata": {"name": compare.NAMESPACE}})
    kinds = objects = differences = 0
    for name in sorted(ours.keys() & theirs.keys()):
        path = "x-kubernetes-group-version-kind" in ours[name] and compare.collection(server, type_meta(ours[name]))
        if not path:
            continue
        kinds += 1
        for origin, types in {"ours": ours, "theirs": theirs}.items():
            obj = generate(types[name], types) | {"metadata": {"name": "a"}}
            for variant_name, body in [("as generated", obj), *corruptions(obj, random.Random(name))]:
                code, response = server.request("POST", f"{path}?dryRun=All&fieldValidation=Strict", body)
                our_error = response["message"] if code == 400 and "cannot be handled as" in response["message"] else None
                try:
                    their_error = None
                    kubernetes_validate.validate(body, VERSION, strict=True)
                except ValidationError as error:
                    their_error = error.message
                objects += 1
                if bool(our_error) != bool(their_error) or our_error and body is obj:
                    differences += 1
                    print(f"{name} from {origin}, {variant_name}\n  ours:   {code} {our_error}\n  theirs: {their_error}")
    print(f"{kinds} kinds, {objects} objects, {differences} differences")
    return kinds and not differences


with tempfile.TemporaryDirectory() as scratch:
    sys.exit(0 if main(servers.ours(sys.argv[1], scratch)) else 1)
