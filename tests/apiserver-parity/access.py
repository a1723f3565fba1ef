"""Compares default RBAC policy, TokenRequests and names set by mutating admission with those of Kubernetes.

Usage: access.py KUBECONFIG BIN_DIR, where BIN_DIR contains the Kubernetes control plane and etcd.
"""

import base64
import itertools
import json
import sys
import tempfile
from collections.abc import Iterator
from functools import partial

import servers
from report import Difference, Report
from servers import Object, Response, Server

RBAC = "/apis/rbac.authorization.k8s.io/v1"
ADMISSION = "/apis/admissionregistration.k8s.io/v1beta1"
NAMESPACE = "/api/v1/namespaces/default"
WRONG_UID = "00000000-0000-0000-0000-000000000000"

# The name of a comparison, and the result of each server.
Comparison = tuple[str, object, object]


def access_review(server: Server, user: str, groups: list[str], path: str) -> Object:
    """Returns the status of a SubjectAccessReview for reading a non-resource URL."""
    spec = {"user": user, "groups": groups, "nonResourceAttributes": {"verb": "get", "path": path}}
    return dict(server.request_ok("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", {"spec": spec})["status"])


def grant(server: Server, subject_kind: str, name: str, rules: list[Object]) -> None:
    """Grants `rules` to a user or group, and waits until the authorizer has seen the role and its binding."""
    metadata = {"name": f"parity:{name}"}
    probe_path = f"/granted/{name}"
    probe_rule = {"verbs": ["get"], "nonResourceURLs": [probe_path]}
    server.request_ok("POST", f"{RBAC}/clusterroles", {"metadata": metadata, "rules": [*rules, probe_rule]})
    binding = {
        "metadata": metadata,
        "roleRef": {"kind": "ClusterRole", **metadata},
        "subjects": [{"kind": subject_kind, "name": name}],
    }
    server.request_ok("POST", f"{RBAC}/clusterrolebindings", binding)
    servers.until(f"the role of {name} is in effect", lambda: access_review(server, name, [name], probe_path)["allowed"])


def by_name(server: Server, resource: str) -> dict[str, Object]:
    items = server.request_ok("GET", f"{RBAC}/{resource}")["items"]
    return {"/".join(filter(None, [item["metadata"].get("namespace"), item["metadata"]["name"]])): item for item in items}


def permissions(role: Object) -> set[str]:
    """Returns each combination of verb and resource that a role grants."""
    granted = set()
    for rule in role.get("rules") or []:
        resources = itertools.product(rule.get("apiGroups", []), rule.get("resources", []), rule.get("resourceNames", [""]))
        targets = [f"{group or 'core'}/{resource}" + (f"/{name}" if name else "") for group, resource, name in resources]
        granted |= {f"{verb} {target}" for verb in rule["verbs"] for target in targets + rule.get("nonResourceURLs", [])}
    return granted


def presence(is_present: bool) -> str:
    return "present" if is_present else "absent"


def has_aggregated_roles(server: Server) -> bool:
    return "get core/pods" in permissions(by_name(server, "clusterroles")["admin"])


def default_policy(clients: list[Server]) -> Iterator[Comparison]:
    for server in clients:
        servers.until("roles are aggregated", partial(has_aggregated_roles, server))
    for resource in ("clusterroles", "roles", "clusterrolebindings", "rolebindings"):
        ours, theirs = (by_name(server, resource) for server in clients)
        for name in sorted(ours.keys() | theirs.keys()):
            title = f"{resource} {name}"
            yield title, presence(name in ours), presence(name in theirs)
            if name not in ours or name not in theirs:
                continue
            for field in ("subjects", "roleRef", "aggregationRule"):
                yield f"{title} {field}", ours[name].get(field) or None, theirs[name].get(field) or None
            yield f"{title} labels", ours[name]["metadata"].get("labels"), theirs[name]["metadata"].get("labels")
            our_permissions = permissions(ours[name])
            their_permissions = permissions(theirs[name])
            for permission in sorted(our_permissions | their_permissions):
                yield f"{title} {permission}", presence(permission in our_permissions), presence(permission in their_permissions)


def token_result(response: Response) -> Object:
    """Returns the status code, and the claims that do not depend on the cluster."""
    if response.code >= 300:
        return {"code": response.code}
    claims = json.loads(base64.urlsafe_b64decode(response.body["status"]["token"].split(".")[1] + "=="))
    names = {name: claim["name"] if isinstance(claim, dict) else claim for name, claim in claims["kubernetes.io"].items()}
    return {"code": response.code, "sub": claims["sub"], "aud": claims["aud"], "lifetime": claims["exp"] - claims["iat"], **names}


def token_requests(clients: list[Server]) -> Iterator[Comparison]:
    results = []
    for server in clients:
        account = server.request_ok("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "robot"}})
        secret = server.request_ok("POST", f"{NAMESPACE}/secrets", {"metadata": {"name": "bound"}})
        reference = {"apiVersion": "v1", "kind": "Secret", "name": "bound"}
        metadata_choices = {
            "no metadata": {},
            "right UID": {"uid": account["metadata"]["uid"]},
            "wrong UID": {"uid": WRONG_UID},
            "wrong name": {"name": "other"},
            "wrong namespace": {"namespace": "other"},
        }
        spec_choices: dict[str, Object] = {
            "unbound": {},
            "short lifetime": {"expirationSeconds": 599},
            "long lifetime": {"expirationSeconds": 86400},
            "bound": {"boundObjectRef": reference},
            "bound with right UID": {"boundObjectRef": reference | {"uid": secret["metadata"]["uid"]}},
            "bound with wrong UID": {"boundObjectRef": reference | {"uid": WRONG_UID}},
            "bound to missing object": {"boundObjectRef": reference | {"name": "missing"}},
            "bound to unsupported kind": {"boundObjectRef": reference | {"kind": "ConfigMap"}},
        }
        result = {}
        for (metadata_name, metadata), (spec_name, spec) in itertools.product(metadata_choices.items(), spec_choices.items()):
            body = {"metadata": metadata, "spec": {"audiences": ["a"], **spec}}
            result[f"{metadata_name}, {spec_name}"] = token_result(
                server.send("POST", f"{NAMESPACE}/serviceaccounts/robot/token", body)
            )
        results.append(result)
    for name in results[0]:
        yield f"TokenRequest {name}", results[0][name], results[1][name]


def install_naming_policy(server: Server) -> None:
    """Installs a policy that copies the data entries `name` and `generateName` of a ConfigMap to its metadata."""
    expression = """
        ['name', 'generateName'].filter(field, field in object.data)
            .map(field, JSONPatch{op: 'add', path: '/metadata/' + field, value: object.data[field]})
        + [JSONPatch{op: 'add', path: '/data/seen', value: object.metadata.?name.orValue('')}]"""
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}
    spec = {
        "reinvocationPolicy": "Never",
        "matchConstraints": {"resourceRules": [rule], "objectSelector": {"matchLabels": {"renamed": "true"}}},
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}],
    }
    server.request_ok("POST", f"{ADMISSION}/mutatingadmissionpolicies", {"metadata": {"name": "naming"}, "spec": spec})
    binding = {"metadata": {"name": "naming"}, "spec": {"policyName": "naming"}}
    server.request_ok("POST", f"{ADMISSION}/mutatingadmissionpolicybindings", binding)
    servers.until("the policy is in effect", lambda: "seen" in create_renamed(server, {"name": "a"}, {}))


def create_renamed(server: Server, metadata: Object, changes: Object) -> Object:
    body = {"metadata": {"labels": {"renamed": "true"}, **metadata}, "data": {"a": "b", **changes}}
    code, created = server.request("POST", f"{NAMESPACE}/configmaps?dryRun=All", body)
    if code >= 300:
        return {"code": code}
    name, dash, _random_suffix = created["metadata"]["name"].partition("-")
    return {"code": code, "storedName": name + dash, **created["data"]}


def admission_names(clients: list[Server]) -> Iterator[Comparison]:
    for server in clients:
        install_naming_policy(server)
    requested: list[Object] = [{}, {"name": "given"}, {"generateName": "given-"}]
    changed: list[Object] = [{}, {"name": "chosen"}, {"name": "Not Valid"}, {"name": ""}, {"generateName": "chosen-"}]
    for metadata, changes in itertools.product(requested, changed):
        ours, theirs = (create_renamed(server, metadata, changes) for server in clients)
        yield f"admission changes {json.dumps(metadata)} with {json.dumps(changes)}", ours, theirs


def main(clients: list[Server]) -> bool:
    report = Report("access", clients[1].version())
    for name, ours, theirs in itertools.chain(default_policy(clients), token_requests(clients), admission_names(clients)):
        report.record([] if ours == theirs else [Difference(f"{name}: {json.dumps(ours)} {json.dumps(theirs)}".replace('"', ""))])
    return report.finish(exhaustive=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, servers.theirs(sys.argv[2], scratch, controllers=True) as kubernetes:
        sys.exit(0 if main([servers.ours(sys.argv[1], scratch), kubernetes]) else 1)
