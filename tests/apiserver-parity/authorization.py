"""Compares structured and webhook authorization with those of kube-apiserver.

Usage: authorization.py KUBECONFIG BIN_DIR CONFIG, where BIN_DIR contains kube-apiserver and etcd. The cluster must run
with `--authorization-config CONFIG`, a copy of authorizers.yaml. This script overwrites CONFIG, and both servers reload it.

The configurations combine each position of RBAC among two webhooks with each failure policy and each list of match
conditions. The requests combine all decisions of the three authorizers. Both servers must return the same status code,
send the same reviews to the same webhooks in the same order, and give the same answer to a SubjectAccessReview.
"""

import http.server
import itertools
import json
import pathlib
import random
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from functools import partial
from typing import Any

import servers
from access import NAMESPACE, access_review, grant
from report import Report, result_differences
from servers import Object, Server

ORDERS = [["rbac", "first", "second"], ["first", "rbac", "second"], ["first", "second", "rbac"]]
FAILURE_POLICIES = ["Deny", "NoOpinion"]
FAILING_CONDITION = "int(request.user) > 0"
# The match conditions of the first webhook.
MATCH_CONDITIONS = {
    "none": [],
    "selective": ["has(request.resourceAttributes) && request.resourceAttributes.namespace == 'default'"],
    "error": ["true", FAILING_CONDITION],
    "error-and-false": [FAILING_CONDITION, "false"],
}
# The status with which a webhook responds. None stands for an HTTP error.
DECISIONS: dict[str, Object | None] = {
    "allow": {"allowed": True},
    "deny": {"allowed": False, "denied": True},
    "abstain": {"allowed": False},
    "contradict": {"allowed": True, "denied": True},
    "fail": None,
}
PATHS = [
    f"{NAMESPACE}/limitranges",
    f"{NAMESPACE}/pods/missing/status",
    f"{NAMESPACE}/secrets?fieldSelector=metadata.name%3Da",
    "/apis/apps/v1/replicasets?labelSelector=a%3Db,!c",
    "/api",
]


class ReviewHandler(http.server.BaseHTTPRequestHandler):
    """Serves the webhook /NAME. A user selects its decision by having `NAME=DECISION` in the user name."""

    server: "MockWebhooks"
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        name = self.path.partition("?")[0].strip("/")
        choices = dict(choice.split("=") for choice in review["spec"]["user"].split(",") if "=" in choice)
        if choices:
            self.server.calls.append({"webhook": name, "apiVersion": review["apiVersion"], **review["spec"]})

        status = DECISIONS[choices.get(name, "abstain")]
        body = json.dumps(review | {"status": status}).encode() if status else b""
        # Neither server retries after the status 400.
        self.send_response(200 if status else 400)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


class MockWebhooks(http.server.ThreadingHTTPServer):
    def __init__(self, host: str, scratch: str) -> None:
        super().__init__((host, 0), ReviewHandler)
        self.address = f"{host}:{self.server_port}"
        self.scratch = scratch
        self.calls: list[Object] = []

        new_certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
        for options in (
            "-subj /CN=ca -keyout ca.key -out ca.crt",
            f"""-subj /CN=webhook -keyout webhook.key -out webhook.crt -CA ca.crt -CAkey ca.key
            -addext subjectAltName=IP:{host} -addext basicConstraints=CA:FALSE""",
        ):
            subprocess.run(f"{new_certificate} {options}".split(), cwd=scratch, check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(f"{scratch}/webhook.crt", f"{scratch}/webhook.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def authorizer(self, name: str, version: str, failure_policy: str, conditions: list[str]) -> Object:
        kubeconfig = f"{self.scratch}/{name}.kubeconfig"
        servers.write_kubeconfig(kubeconfig, f"{self.address}/{name}", f"{self.scratch}/ca.crt", "unused")
        webhook = {
            "timeout": "30s",
            "failurePolicy": failure_policy,
            "subjectAccessReviewVersion": version,
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig},
            "matchConditionSubjectAccessReviewVersion": "v1",
            "matchConditions": [{"expression": expression} for expression in conditions],
        }
        return {"type": "Webhook", "name": name, "webhook": webhook}


def local_address(server: Server) -> str:
    """Returns the address at which a Trireme server reaches this process from its own network namespace."""
    endpoints = servers.until(
        "the server has an endpoint", lambda: server.send("GET", f"{NAMESPACE}/endpoints/kubernetes").body.get("subsets")
    )[0]
    with socket.create_connection((endpoints["addresses"][0]["ip"], endpoints["ports"][0]["port"])) as connection:
        return str(connection.getsockname()[0])


def is_allowed(server: Server, user: str) -> bool:
    return bool(access_review(server, user, [], "/reloaded")["allowed"])


def reload(clients: list[Server], mock: MockWebhooks, file: pathlib.Path, title: str, authorizers: list[Object]) -> None:
    """Replaces the configuration, and waits until both servers allow a user that only this configuration allows."""
    user = f"probe=allow,{title}"
    probe = mock.authorizer("probe", "v1", "Deny", [f"request.user == '{user}'"])
    config = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthorizationConfiguration",
        "authorizers": [{"type": "Node", "name": "node"}, probe, *authorizers],
    }
    file.with_suffix(".new").write_text(json.dumps(config))
    file.with_suffix(".new").replace(file)
    for server in clients:
        servers.until(f"{server.address} reloads {file}", partial(is_allowed, server, user))


def result(server: Server, mock: MockWebhooks, user: str, group: str, path: str) -> Object:
    mock.calls.clear()
    headers = {"Impersonate-User": user, "Impersonate-Group": group, "Impersonate-Uid": "1", "Impersonate-Extra-scope": "a"}
    code = server.send("GET", path, headers=headers).code
    review = access_review(server, user, [group], "/reviewed")
    return {
        "code": code,
        "calls": list(mock.calls),
        "review": {field: bool(review.get(field)) for field in ("allowed", "denied", "evaluationError")},
    }


def main(clients: list[Server], mock: MockWebhooks, file: pathlib.Path) -> bool:
    for server in clients:
        rules = [{"verbs": ["get", "list"], "apiGroups": ["*"], "resources": ["*"]}, {"verbs": ["get"], "nonResourceURLs": ["*"]}]
        grant(server, "Group", "readers", rules)

    report = Report("authorization", clients[1].version())
    rng = random.Random(1)
    for order, policy, conditions in itertools.product(ORDERS, FAILURE_POLICIES, MATCH_CONDITIONS):
        authorizers = {
            "rbac": {"type": "RBAC", "name": "rbac"},
            "first": mock.authorizer("first", "v1", policy, MATCH_CONDITIONS[conditions]),
            "second": mock.authorizer("second", "v1beta1", policy, []),
        }
        title = f"order {' '.join(order)}; failure policy {policy}; conditions {conditions}"
        reload(clients, mock, file, title, [authorizers[name] for name in order])

        for first, second, group in itertools.product(DECISIONS, DECISIONS, ["readers", "others"]):
            user = f"first={first},second={second}"
            path = rng.choice(PATHS)
            ours, theirs = (result(server, mock, user, group, path) for server in clients)
            report.counts["allowed"] += theirs["code"] < 300
            report.record(result_differences(user, ours, theirs, f"{title}; group {group}; GET {path}"))
    print(f"kube-apiserver allowed {report.counts['allowed']} of the requests")
    return report.finish(exhaustive=True)


if __name__ == "__main__":
    kubeconfig, bin_dir, config_file = sys.argv[1:]
    flag = f"--authorization-config={config_file}"
    with tempfile.TemporaryDirectory() as scratch, servers.theirs(bin_dir, scratch, authorization=flag) as kubernetes:
        trireme = servers.ours(kubeconfig, scratch)
        webhooks = MockWebhooks(local_address(trireme), scratch)
        sys.exit(0 if main([trireme, kubernetes], webhooks, pathlib.Path(config_file)) else 1)
