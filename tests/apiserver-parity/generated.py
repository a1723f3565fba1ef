"""Sends generated objects of every built-in kind to a Trireme cluster without nodes and to kube-apiserver.

Each case takes a valid object from the YAML files, and sets or removes up to three of the fields that
kube-apiserver's OpenAPI schema allows. The result is sent as a dry run: a create, an update, a patch of each type, or
a status update. Both servers must return the same status code and warnings. A rejection must be equivalent, as defined
in compare.py, and an accepted object must be equal after defaulting. A case that differs is reduced to the mutations
that cause the difference.

Whatever the seed, each object is also created with every boundary name in each `name` field, and with an empty object
in each field that takes an object.
"""

import argparse
import json
import random
import re
import sys
import tempfile
from functools import partial
from typing import Any

import compare
import servers
from access import permissions
from mutations import Mutation, Schema, mutated
from report import Difference, Report, differing_fields
from servers import Object, Response, Server

PATCH_TYPES = {"merge": servers.MERGE_PATCH, "strategic": servers.STRATEGIC_PATCH, "apply": servers.APPLY_PATCH}
# Fields whose values the server chooses at random or from its clock, its address ranges or the client's identity.
VOLATILE_FIELDS = re.compile(
    r"metadata\.(uid|resourceVersion|creationTimestamp)|.*controller-uid|.*\.(nodePort|healthCheckNodePort)"
    r"|spec\.(clusterIPs?|username|groups|uid|extra).*|status\.(userInfo.*|lastPhaseTransitionTime|.*\.last\w+Time)"
)
# Kinds that cannot be created with a plain object of their own.
UNCOVERED_KINDS = {"Binding"}
# An update can conflict with Trireme's controllers, which write a new object a few times.
MAX_UPDATE_ATTEMPTS = 5


def without_indices(field: str) -> str:
    return re.sub(r"\[[^]]*\]", "[]", field)


def pruned(value: Any) -> Any:
    """Removes `managedFields`, and the nulls and empty collections that a typed client cannot tell from missing fields."""
    if isinstance(value, dict):
        fields = {name: pruned(inner) for name, inner in value.items() if name != "managedFields"}
        return {name: inner for name, inner in fields.items() if inner not in (None, [], {})}
    if isinstance(value, list):
        return [pruned(item) for item in value]
    if isinstance(value, str):
        return re.sub(r"^kube-api-access-\w{5}$", "kube-api-access-", value)
    return value


def normalized(body: Object) -> Any:
    """Prunes a response. The rules of a SelfSubjectRulesReview have no order, so they become a set of permissions."""
    if body["kind"] == "SelfSubjectRulesReview":
        status = dict(body["status"])
        rules = status.pop("resourceRules") + status.pop("nonResourceRules")
        body = body | {"status": status | dict.fromkeys(permissions({"rules": rules}), True)}
    return pruned(body)


def rejected_fields(response: Response) -> str:
    causes = response.body.get("details", {}).get("causes", [])
    return ",".join(sorted({without_indices(cause.get("field", "")) for cause in causes})) or "-"


class Subject:
    """A valid object that both servers store, and the requests that send mutated copies of it."""

    def __init__(self, clients: list[Server], obj: Object) -> None:
        self.clients = clients
        self.obj = obj
        self.kind = obj["kind"]
        for server in clients:
            self.collection = servers.until(f"{self.kind} is served", partial(compare.collection, server, obj))
        self.path = f"{self.collection}/{obj['metadata'].get('name')}"
        # Fields in which the stored objects differ, because only Trireme runs controllers.
        self.controller_fields: set[str] = set()

    def store(self) -> None:
        for server in self.clients:
            server.request_ok("POST", self.collection, self.manifest([]))

    def manifest(self, mutations: list[Mutation], keep_null: bool = False) -> Object:
        return mutated({name: value for name, value in self.obj.items() if name != "status"}, mutations, keep_null)

    def send(self, server: Server, verb: str, mutations: list[Mutation]) -> Response:
        if verb == "create":
            return server.send("POST", f"{self.collection}?dryRun=All", self.manifest(mutations))
        if verb == "status":
            operation = {"op": "add", "path": "/status", "value": mutated(self.obj, mutations)["status"]}
            return server.send("PATCH", f"{self.path}/status?dryRun=All", [operation], servers.JSON_PATCH)
        if verb == "update":
            return self.update(server, mutations)
        options = "&fieldManager=parity&force=true" if verb == "apply" else ""
        body = self.manifest(mutations, keep_null=verb != "apply")
        return server.send("PATCH", f"{self.path}?dryRun=All{options}", body, PATCH_TYPES[verb])

    def update(self, server: Server, mutations: list[Mutation]) -> Response:
        for _ in range(MAX_UPDATE_ATTEMPTS):
            response = server.send("PUT", f"{self.path}?dryRun=All", mutated(server.request_ok("GET", self.path), mutations))
            if response.code != 409:
                break
        return response

    def find_controller_fields(self) -> None:
        stored = [pruned(server.request_ok("GET", self.path)) for server in self.clients]
        self.controller_fields = {field for field, _, _ in differing_fields(*stored) if not field.startswith("status")}

    def is_comparable(self, verb: str, field: str, body: Object) -> bool:
        if VOLATILE_FIELDS.fullmatch(field) or field == "metadata.name" and "generateName" in body["metadata"]:
            return False
        if verb == "create":
            return True
        is_controller_field = any(field.startswith(prefix) for prefix in self.controller_fields)
        return not is_controller_field and field.startswith("status") == (verb == "status")

    def compare(self, verb: str, mutations: list[Mutation]) -> tuple[bool, list[Difference]]:
        """Returns whether kube-apiserver accepts the request, and how the responses differ."""
        ours, theirs = (self.send(server, verb, mutations) for server in self.clients)
        title = f"{self.kind} {verb}"
        request = f"{verb} {self.obj['metadata'].get('name')}: {' '.join(map(str, mutations))}"
        if not compare.equivalent(ours, theirs):
            fields = f"{rejected_fields(ours)} {rejected_fields(theirs)}"
            if fields == "- -" and theirs.code == 403:
                # Admission plugins name no field, so only the message identifies the rule.
                fields = f'- "{theirs.body["message"].partition("forbidden: ")[2]}"'
            summary = f"{title} errors {fields}: {ours.code} {theirs.code}"
            messages = [response.body.get("message") if response.code >= 300 else "" for response in (ours, theirs)]
            return theirs.code < 300, [Difference(summary, f"{request}\n  ours:   {messages[0]}\n  theirs: {messages[1]}")]
        if theirs.code >= 300:
            return False, []

        differences = []
        for warning in sorted(set(ours.warnings) ^ set(theirs.warnings)):
            presence = "present absent" if warning in ours.warnings else "absent present"
            differences.append(Difference(f"{title} warning {without_indices(warning)}: {presence}", request))
        for field, our_value, their_value in differing_fields(normalized(ours.body), normalized(theirs.body)):
            if self.is_comparable(verb, field, theirs.body):
                differences.append(
                    Difference(f"{title} field {field}: {json.dumps(our_value)} {json.dumps(their_value)}", request)
                )
        return True, differences

    def compare_and_reduce(self, verb: str, mutations: list[Mutation]) -> tuple[bool, list[Difference]]:
        is_accepted, differences = self.compare(verb, mutations)
        if not differences or len(mutations) == 1:
            return is_accepted, differences
        reduced = [difference for mutation in mutations for difference in self.compare(verb, [mutation])[1]]
        return is_accepted, reduced or differences


def compare_object(subject: Subject, schema: Schema, seed: int, cases: int, report: Report) -> None:
    def run_case(verb: str, mutations: list[Mutation]) -> None:
        is_accepted, differences = subject.compare_and_reduce(verb, mutations)
        report.counts["accepted"] += is_accepted
        report.record(differences)

    def run(verb: str, count: int) -> None:
        rng = random.Random(f"{seed} {subject.path} {verb}")
        for _ in range(count):
            run_case(verb, schema.mutations(subject.obj, rng, of_status=verb == "status"))

    for mutation in schema.boundary_mutations(subject.obj):
        run_case("create", [mutation])

    # An object gets `cases` cases for each of its fields, so that large kinds are covered as well as small ones.
    field_count = sum(1 for _ in schema.fields(subject.manifest([]), schema.root, ()))
    count = max(1, cases * field_count // 100)
    run("create", 4 * count)
    subject.store()
    if "name" not in subject.obj["metadata"]:
        return
    subject.find_controller_fields()
    for verb in ("update", *PATCH_TYPES):
        run(verb, count)
    if "status" in subject.obj:
        run("status", 2 * count)


def missing_kinds(server: Server, objects: list[Object]) -> list[str]:
    """Returns the kinds that kube-apiserver can create and that have no valid object to start from."""
    groups = server.request_ok("GET", "/apis")["groups"]
    paths = ["/api/v1", *(f"/apis/{version['groupVersion']}" for group in groups for version in group["versions"])]
    resources = [resource for path in paths for resource in server.request_ok("GET", path)["resources"]]
    kinds = {resource["kind"] for resource in resources if "/" not in resource["name"] and "create" in resource["verbs"]}
    return sorted(kinds - {obj["kind"] for obj in objects} - UNCOVERED_KINDS)


def main(clients: list[Server], seed: int, cases: int, kinds: list[str]) -> bool:
    print(f"seed {seed}; replay with --seed {seed} --cases {cases} [KIND...]", flush=True)
    compare.create_namespace(clients)
    objects = [obj for obj in compare.valid_objects(clients[1]) if obj["kind"] != "Thing"]
    missing = missing_kinds(clients[1], objects)
    assert not missing, f"add a valid object of these kinds to objects.yaml: {missing}"

    report = Report("generated", clients[1].version())
    for obj in objects:
        subject = Subject(clients, obj)
        if kinds and obj["kind"] not in kinds:
            # Admission can depend on the objects of other kinds.
            subject.store()
        else:
            compare_object(subject, Schema(clients[1], obj["apiVersion"], obj["kind"]), seed, cases, report)
    print(f"kube-apiserver accepted {report.counts['accepted']} of the requests")
    return report.finish(exhaustive=False)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kubeconfig", help="kubeconfig of a new Trireme cluster without nodes")
    parser.add_argument("bin_dir", help="directory that contains kube-apiserver and etcd")
    parser.add_argument("kinds", nargs="*", help="kinds to compare (default: all)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=10, help="cases of each patch type per 100 fields of an object")
    args = parser.parse_intermixed_args()
    with tempfile.TemporaryDirectory() as scratch, servers.theirs(args.bin_dir, scratch) as kubernetes:
        sys.exit(0 if main([servers.ours(args.kubeconfig, scratch), kubernetes], args.seed, args.cases, args.kinds) else 1)
