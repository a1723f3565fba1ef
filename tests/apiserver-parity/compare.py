"""The same writes to a cluster of ours without nodes and to kube-apiserver: both must accept them, or refuse them alike.

compare.py KUBECONFIG PROGRAMS [KIND...], where the folder PROGRAMS holds kube-apiserver 1.34 and etcd.

Each field of each object in pods.yaml and objects.yaml is changed in several ways, one at a time, and written as a dry run: as a new
object, as a change of the stored one, and as its status. Two refusals are alike if they have the same code, and one field that their
causes name is the same, but for places in lists and for steps that one of them leaves out, as Kubernetes often does. Each line of
expressions.txt is a rule of a definition, which must be refused by both, or be true, false or an error in both. differences.txt has what
is known to differ, and why.
"""

import collections
import pathlib
import re
import sys
import tempfile

import yaml

import servers

HERE = pathlib.Path(__file__).parent
NAMESPACE = "parity"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
MISSING = object()
# Longer than any name.
LONG = "a" * 300


def variants(value):
    """What may stand in the place of a value, by name."""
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


def changes(value, way=()):
    """Ways to all that lies below a value, each with its variants."""
    below = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for step, inner in below:
        for name, variant in variants(inner):
            if variant != inner:
                yield (*way, step), name, variant
        yield from changes(inner, (*way, step))


def changed(whole, way, variant):
    whole = whole.copy()
    if len(way) > 1:
        whole[way[0]] = changed(whole[way[0]], way[1:], variant)
    elif variant is MISSING:
        del whole[way[0]]
    else:
        whole[way[0]] = variant
    return whole


def fields(answer):
    """The steps to each field that a refusal names, without places in lists."""
    causes = answer.get("details", {}).get("causes", [])
    return [re.sub(r"\[[^]]*\]", "", cause["field"]).lower().split(".") for cause in causes if cause.get("field")]


def within(short, long):
    rest = iter(long)
    return all(step in rest for step in short)


def alike(ours, theirs):
    if ours[0] < 300 or ours[0] != theirs[0]:
        return ours[0] == theirs[0]
    own, other = fields(ours[1]), fields(theirs[1])
    return own == other or any(within(a, b) or within(b, a) for a in own for b in other)


def collection(server, whole):
    """Where objects of its kind are created, if they are."""
    version = whole["apiVersion"]
    base = f"/apis/{version}" if "/" in version else "/api/v1"
    for found in server.ask("GET", base)[1].get("resources", []):
        if found["kind"] == whole["kind"] and "/" not in found["name"] and "create" in found["verbs"]:
            return f"{base}/namespaces/{NAMESPACE}/{found['name']}" if found["namespaced"] else f"{base}/{found['name']}"
    return None


def writes(both, whole):
    """Names of writes, each with its request. The object is stored between those that create it and those that change it."""
    for server in both:
        path = servers.until(f"{whole['kind']} is served", lambda: collection(server, whole))
    status = whole.pop("status", None)
    title = f"{whole['kind']}/{whole['metadata'].get('name', '')}"
    own = [it for it in changes(whole) if it[0][0] not in ("apiVersion", "kind")]

    def name(verb, way, variant):
        return f"{title} {verb} {'.'.join(map(str, way))} {variant}"

    def patch(part, operation):
        return "PATCH", f"{path}/{whole['metadata']['name']}{part}?dryRun=All", [operation], "application/json-patch+json"

    for way, how, variant in own:
        yield name("create", way, how), ("POST", f"{path}?dryRun=All", changed(whole, way, variant))
    for server in both:
        server.must("POST", path, whole)
    if "name" not in whole["metadata"]:
        return
    for way, how, variant in own:
        if way[0] != "stringData":
            pointer = "".join("/" + str(step).replace("/", "~1") for step in way)
            operation = {"op": "remove"} if variant is MISSING else {"op": "replace" if isinstance(way[-1], int) else "add", "value": variant}
            yield name("update", way, how), patch("", {"path": pointer, **operation})
    applied = f"{path}/{whole['metadata']['name']}?dryRun=All&fieldManager=parity&force=true&fieldValidation=Ignore"
    yield f"{title} apply unknown", ("PATCH", applied, {**whole, "unknown": 1}, "application/apply-patch+yaml")
    if status:
        for server in both:
            server.must(*patch("/status", {"op": "add", "path": "/status", "value": status}))
        for way, how, variant in changes(status):
            yield name("status", way, how), patch("/status", {"op": "add", "path": "/status", "value": changed(status, way, variant)})


def objects(both, kinds):
    """For each write its name, and how the answers differ, if they do."""
    for file in ("pods.yaml", "objects.yaml"):
        for whole in yaml.safe_load((HERE / file).read_text()):
            for name, request in writes(both, whole) if not kinds or whole["kind"] in kinds else ():
                answers = [server.ask(*request) for server in both]
                said = [f"{code} {it.get('message', '') if code >= 300 else ''}".replace(LONG, "aaa…") for code, it in answers]
                yield name, None if alike(*answers) else said


def definition(rules):
    texts = {"type": "string", "maxLength": 100}
    properties = {
        "text": texts,
        "absent": texts,
        "x-y": texts,
        "namespace": texts,
        "number": {"type": "integer"},
        "real": {"type": "number"},
        "flag": {"type": "boolean"},
        "either": {"x-kubernetes-int-or-string": True, "maxLength": 100},
        "time": {"type": "string", "format": "date-time"},
        "span": {"type": "string", "format": "duration"},
        "raw": {"type": "string", "format": "byte", "maxLength": 100},
        "list": {"type": "array", "maxItems": 10, "items": {"type": "integer"}},
        "set": {"type": "array", "maxItems": 10, "items": texts, "x-kubernetes-list-type": "set"},
        "map": {"type": "object", "maxProperties": 10, "additionalProperties": texts},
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


def verdicts(server, lines):
    """What a server makes of each expression."""
    spec = {"text": "Hello, world", "x-y": "a", "namespace": "b", "number": 7, "real": 2.5, "flag": True, "either": "10%"}
    spec |= {"time": "2026-03-04T05:06:07Z", "span": "90m", "raw": "YWJj", "list": [3, 1, 2], "set": ["a", "b"], "map": {"a": "1", "b": "2"}}
    found = {}
    for line in lines:
        code, answer = server.ask("POST", f"{DEFINITIONS}?dryRun=All", definition([{"rule": line}]))
        found[line] = ("true", "") if code == 201 else ("refused", answer["message"][-300:])
    rules = [{"rule": line, "message": f"<{index}>"} for index, line in enumerate(lines) if found[line][0] == "true"]
    server.must("POST", DEFINITIONS, definition(rules))
    path, whole = "/apis/parity.example.com/v1/rules", {"apiVersion": "parity.example.com/v1", "kind": "Rule", "metadata": {"name": "a"}}
    servers.until("the definition is served", lambda: server.ask("GET", path)[0] == 200)
    for cause in server.ask("POST", f"{path}?dryRun=All", {**whole, "spec": spec})[1]["details"]["causes"]:
        said = cause["message"]
        line = lines[int(re.findall(r"<(\d+)>", said)[-1])]
        found[line] = ("false" if re.fullmatch(r'Invalid value(: "object")?: <\d+>', said) else "error", said)
    return found


def expressions(both):
    lines = [line for line in (HERE / "expressions.txt").read_text().splitlines() if line and not line.startswith("#")]
    ours, theirs = (verdicts(server, lines) for server in both)
    for line in lines:
        yield f"CEL {line}", None if ours[line][0] == theirs[line][0] else [" ".join(it[line]) for it in (ours, theirs)]


def compare(both, kinds):
    """Whether all differences are known, and all that are known are there."""
    for server in both:
        server.must("POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
        # kube-apiserver has no controller that would make it.
        server.ask("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
    known = [line for line in (HERE / "differences.txt").read_text().splitlines() if line and not line.startswith("#")]
    counts, unused = collections.Counter(), set() if kinds else set(known)
    parts = {"writes": objects(both, kinds), "expressions": expressions(both) if not kinds or "CEL" in kinds else ()}
    for part, results in parts.items():
        for name, difference in results:
            counts[part] += 1
            if not difference:
                continue
            excuses = {line for line in known if re.fullmatch(line, f"{name}: {difference[0].split()[0]} {difference[1].split()[0]}")}
            unused -= excuses
            counts["known differences" if excuses else "unknown differences"] += 1
            if not excuses:
                print(f"{name}\n  ours:   {difference[0][:600]!r}\n  theirs: {difference[1][:600]!r}", flush=True)
    for line in sorted(unused):
        print(f"no difference any more: {line}")
    print(", ".join(f"{counts[it]} {it}" for it in (*parts, "known differences", "unknown differences")))
    return not unused and not counts["unknown differences"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, servers.theirs(sys.argv[2], scratch) as kubernetes:
        sys.exit(0 if compare([servers.ours(sys.argv[1], scratch), kubernetes], sys.argv[3:]) else 1)
