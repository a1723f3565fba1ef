"""Compares impersonation with that of kube-apiserver, for every combination of grants, identity and request.

Usage: impersonation.py KUBECONFIG BIN_DIR, where BIN_DIR contains kube-apiserver 1.36 and etcd.

Each caller is a service account with one grant for identities and one for actions. Both servers must return the same
status code, error message and resulting user.
"""

import itertools
import sys
import tempfile
from collections.abc import Iterator

import servers
from access import NAMESPACE, grant
from report import Report, result_differences, skip
from servers import Object, Server

AUTHENTICATION = "authentication.k8s.io"
MODES = ["user-info", "serviceaccount", "arbitrary-node", "associated-node"]
# The node to which the callers' tokens are bound.
OWN_NODE = "own"
# The values of the Impersonate-* headers.
IDENTITIES = [
    {"User": "joe"},
    {"User": "ann"},
    {"User": "joe", "Group": "team"},
    {"User": "joe", "Group": "system:masters"},
    {"User": "joe", "Uid": "1"},
    {"User": "joe", "Extra-example.com%2fscope": "a"},
    {"User": "joe", "Extra-scope": "a"},
    {"User": "system:anonymous"},
    {"User": "system:serviceaccount:default:joe"},
    {"User": "system:serviceaccount:default:joe", "Group": "team"},
    {"User": f"system:node:{OWN_NODE}"},
    {"User": "system:node:other"},
    {"User": "system:node:other", "Group": "system:nodes"},
    {"Group": "team"},
]
REQUESTS = [("POST", f"/apis/{AUTHENTICATION}/v1/selfsubjectreviews"), ("GET", f"{NAMESPACE}/limitranges"), ("GET", "/api")]


def rule(verbs: list[str], group: str = "*", resource: str = "*") -> Object:
    return {"verbs": verbs, "apiGroups": [group], "resources": [resource]}


def identity_grants(verb: str) -> dict[str, list[Object]]:
    return {
        "any": [rule([verb])],
        "named": [rule([verb]) | {"resourceNames": ["joe", "team", OWN_NODE]}],
        "core-group": [rule([verb], group="")],
    }


def action_grants(mode: str) -> dict[str, list[Object]]:
    verbs = [f"impersonate-on:{mode}:{verb}" for verb in ("create", "list", "get")]
    return {
        "all": [rule(verbs), {"verbs": verbs, "nonResourceURLs": ["*"]}],
        "list": [rule([f"impersonate-on:{mode}:list"], "", "limitranges")],
        "other-modes": [rule([f"impersonate-on:{other}:list" for other in MODES if other != mode])],
    }


def callers() -> Iterator[tuple[str, list[Object]]]:
    """Yields the name and the RBAC rules of each caller."""
    yield "nothing", []
    yield "wildcard", [rule(["*"])]
    for identities, rules in identity_grants("impersonate").items():
        yield f"legacy.{identities}", rules
    for mode in MODES:
        for identities, identity_rules in identity_grants(f"impersonate:{mode}").items():
            for actions, action_rules in action_grants(mode).items():
                yield f"{mode}.{identities}.{actions}", identity_rules + action_rules


def create_caller(server: Server, name: str, rules: list[Object]) -> Server:
    server.request_ok("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": name}})
    grant(server, "User", f"system:serviceaccount:default:{name}", rules)
    spec = {"boundObjectRef": {"apiVersion": "v1", "kind": "Node", "name": OWN_NODE}}
    response = server.request_ok("POST", f"{NAMESPACE}/serviceaccounts/{name}/token", {"spec": spec})
    return server.with_token(response["status"]["token"])


def result(caller: Server, identity: Object, method: str, path: str) -> Object:
    headers = {f"Impersonate-{name}": value for name, value in identity.items()}
    code, body, _ = caller.send(method, path, {} if method == "POST" else None, headers=headers)
    if code >= 300:
        return {"code": code, "message": body["message"]}
    return {"code": code, **body.get("status", {})}


def main(clients: list[Server]) -> bool:
    if clients[1].version() != servers.TARGET_VERSION:
        skip(f"constrained impersonation requires kube-apiserver {servers.TARGET_VERSION}")
        return True
    for server in clients:
        server.request_ok("POST", "/api/v1/nodes", {"metadata": {"name": OWN_NODE}})
        grant(server, "Group", "system:authenticated", [rule(["list"], "", "limitranges")])

    report = Report("impersonation", servers.TARGET_VERSION)
    for name, rules in callers():
        connections = [create_caller(server, name, rules) for server in clients]
        for identity, (method, path) in itertools.product(IDENTITIES, REQUESTS):
            ours, theirs = (result(caller, identity, method, path) for caller in connections)
            report.counts["allowed"] += theirs["code"] < 300
            title = ",".join(f"{header}={value}" for header, value in identity.items())
            report.record(result_differences(title, ours, theirs, f"caller {name}: {method} {path}"))
    print(f"kube-apiserver allowed {report.counts['allowed']} of the requests")
    return report.finish(exhaustive=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, servers.theirs(sys.argv[2], scratch) as kubernetes:
        sys.exit(0 if main([servers.ours(sys.argv[1], scratch), kubernetes]) else 1)
