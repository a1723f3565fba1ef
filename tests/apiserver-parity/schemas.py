"""Objects of every kind, drawn from schemas: PyPI's kubernetes-validate and a cluster of ours must find the same ones well-formed.

schemas.py KUBECONFIG. Each kind is drawn with all of its fields, from the cluster's OpenAPI and from that package's schemas; then one
field is made unknown, or given another type.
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
# Spoilt objects of each sort, for each one that is drawn.
SPOILT = 3
TEXTS = {"byte": "YQ==", "date-time": "2026-01-01T00:00:00.000000Z"}


def head(schema):
    named = schema["x-kubernetes-group-version-kind"][0]
    return {"apiVersion": f"{named['group']}/{named['version']}".lstrip("/"), "kind": named["kind"]}


def draw(schema, types, above=()):
    """None where a type would contain itself."""
    if "$ref" in schema:
        name = schema["$ref"].rsplit("/", 1)[1]
        return None if name in above else draw(types[name], types, (*above, name))
    sort = schema.get("oneOf", [schema])[0].get("type", "object")
    sort = sort if isinstance(sort, str) else sort[0]
    if sort == "array":
        item = draw(schema["items"], types, above)
        return None if item is None else [item]
    if sort != "object":
        text = schema["enum"][0] if "enum" in schema else TEXTS.get(schema.get("format"), "1")
        return {"string": text, "integer": 1, "number": 1.5, "boolean": True}[sort]
    below = schema.get("properties") or ({"a": schema["additionalProperties"]} if schema.get("additionalProperties") else {})
    drawn = {name: draw(inner, types, above) for name, inner in below.items()}
    if "x-kubernetes-group-version-kind" in schema:
        drawn |= head(schema)
    return {name: value for name, value in drawn.items() if value is not None}


def spoilt(whole, chance):
    leaves = [way for way, how, _ in compare.changes(whole) if how in ("wrong", "large", "opposite") and len(way) > 1]
    for way in chance.choices(leaves, k=SPOILT):
        yield f"{way} is a list", compare.changed(whole, way, [[]])
    for way in chance.choices(leaves, k=SPOILT):
        if isinstance(way[-1], str):
            yield f"{way[:-1]} has more", compare.changed(whole, (*way[:-1], "unknown"), [[]])


def main(server):
    folder = importlib.resources.files(kubernetes_validate) / f"kubernetes-json-schema/v{VERSION}.0-local-strict"
    theirs = json.loads((folder / "_definitions.json").read_text())["$defs"]
    ours = server.must("GET", "/openapi/v2")["definitions"]
    server.must("POST", "/api/v1/namespaces", {"metadata": {"name": compare.NAMESPACE}})
    kinds = objects = differences = 0
    for name in sorted(ours.keys() & theirs.keys()):
        path = "x-kubernetes-group-version-kind" in ours[name] and compare.collection(server, head(ours[name]))
        if not path:
            continue
        kinds += 1
        for origin, types in {"ours": ours, "theirs": theirs}.items():
            whole = draw(types[name], types) | {"metadata": {"name": "a"}}
            for how, body in [("as drawn", whole), *spoilt(whole, random.Random(name))]:
                code, answer = server.ask("POST", f"{path}?dryRun=All&fieldValidation=Strict", body)
                own = answer["message"] if code == 400 and "cannot be handled as" in answer["message"] else None
                try:
                    other = None
                    kubernetes_validate.validate(body, VERSION, strict=True)
                except ValidationError as error:
                    other = error.message
                objects += 1
                if bool(own) != bool(other) or own and body is whole:
                    differences += 1
                    print(f"{name} from {origin}, {how}\n  ours:   {code} {own}\n  theirs: {other}")
    print(f"{kinds} kinds, {objects} objects, {differences} differences")
    return kinds and not differences


with tempfile.TemporaryDirectory() as scratch:
    sys.exit(0 if main(servers.ours(sys.argv[1], scratch)) else 1)
