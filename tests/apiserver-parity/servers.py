"""Clients for the two servers under comparison: a Trireme cluster, and a Kubernetes control plane with its own etcd."""

import base64
import contextlib
import http.client
import json
import os
import pathlib
import secrets
import socket
import ssl
import subprocess
import time
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeVar

import yaml

# kube-apiserver takes several seconds to start, and much longer on a loaded machine.
TIMEOUT_SECONDS = 300
# A connection is not reused after this long, because the server may be about to close it.
MAX_IDLE_SECONDS = 5
# Placeholder status code for a connection error.
NO_RESPONSE = 999
# The Kubernetes version that Trireme implements. The reference has this version, or 1.34.
TARGET_VERSION = "1.36"
# The feature gates that are off by default in Kubernetes 1.34 and on in 1.36, and that affect the control plane.
FEATURE_GATES = """
    ClearingNominatedNodeNameAfterBinding ContainerRestartRules DRAConsumableCapacity DRADeviceBindingConditions
    DRADeviceTaints DRAExtendedResource DRAPartitionableDevices DeploymentReplicaSetTerminatingReplicas EnvFiles
    HPAConfigurableTolerance HostnameOverride ImageVolume MutableCSINodeAllocatableCount MutatingAdmissionPolicy
    NominatedNodeNameForExpectation PodTopologyLabelsAdmission RelaxedServiceNameValidation ResourceHealthStatus
    StrictIPCIDRValidation
""".split()
MERGE_PATCH = "application/merge-patch+json"
STRATEGIC_PATCH = "application/strategic-merge-patch+json"
JSON_PATCH = "application/json-patch+json"
APPLY_PATCH = "application/apply-patch+yaml"

Object = dict[str, Any]
T = TypeVar("T")


def until(description: str, check: Callable[[], T | None], timeout: float = TIMEOUT_SECONDS, interval: float = 0.1) -> T:
    """Polls `check` every `interval` seconds until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if found := check():
                return found
        time.sleep(interval)
    raise TimeoutError(description)


class Response(NamedTuple):
    code: int
    body: Object
    warnings: list[str]


class Server:
    """One connection to an API server. A thread needs its own connection; see `clone`."""

    def __init__(self, address: str, context: ssl.SSLContext, headers: dict[str, str]) -> None:
        self.address = address
        self.context = context
        self.headers = headers
        self.connection = http.client.HTTPSConnection(address, context=context, timeout=TIMEOUT_SECONDS)
        self.last_request = time.monotonic()

    def clone(self) -> "Server":
        return Server(self.address, self.context, self.headers)

    def with_token(self, token: str) -> "Server":
        """Returns a connection that authenticates with `token` and has no client certificate."""
        context = ssl.create_default_context(cadata=b"".join(self.context.get_ca_certs(binary_form=True)))
        return Server(self.address, context, {"Authorization": f"Bearer {token}"})

    def version(self) -> str:
        info = self.request_ok("GET", "/version")
        return f"{info['major']}.{info['minor'].rstrip('+')}"

    def send(
        self, method: str, path: str, body: Any = None, media: str = "application/json", headers: Object | None = None
    ) -> Response:
        text = None if body is None else json.dumps(body, separators=(",", ":")).encode()
        if time.monotonic() - self.last_request > MAX_IDLE_SECONDS:
            self.connection.close()
        self.last_request = time.monotonic()
        try:
            self.connection.request(method, path, text, {"Content-Type": media, **self.headers, **(headers or {})})
            response = self.connection.getresponse()
            content = response.read()
        except ConnectionError as error:
            self.connection.close()
            return Response(NO_RESPONSE, {"message": repr(error)}, [])
        decoded = json.loads(content) if content.startswith(b"{") else {"message": content.decode()}
        warnings = [header.removeprefix("299 - ")[1:-1].replace('\\"', '"') for header in response.headers.get_all("Warning", [])]
        return Response(response.status, decoded, warnings)

    def request(self, method: str, path: str, body: Any = None, media: str = "application/json") -> tuple[int, Object]:
        """Returns the status code and body of the response."""
        response = self.send(method, path, body, media)
        return response.code, response.body

    def request_ok(self, method: str, path: str, body: Any = None, media: str = "application/json") -> Object:
        code, content = self.request(method, path, body, media)
        assert code < 300, f"{self.address}: {method} {path}: {content}"
        return content

    def exists(self, path: str) -> bool:
        return self.send("GET", path).code == 200

    def watch(self, path: str) -> Iterator[Object]:
        """Yields the events of a watch until the server ends it."""
        connection = http.client.HTTPSConnection(self.address, context=self.context)
        with contextlib.closing(connection):
            connection.request("GET", path, headers=self.headers)
            for line in connection.getresponse():
                yield json.loads(line)


def ours(kubeconfig: str, scratch: str) -> Server:
    config = yaml.safe_load(pathlib.Path(kubeconfig).read_text())

    def lookup(kind: str, name: str) -> Any:
        return next(entry[kind] for entry in config[f"{kind}s"] if entry["name"] == name)

    current = lookup("context", config["current-context"])
    cluster, user = lookup("cluster", current["cluster"]), lookup("user", current["user"])
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with open(f"{scratch}/client.pem", "wb") as file:
        file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
    context.load_cert_chain(f"{scratch}/client.pem")
    return Server(urllib.parse.urlparse(cluster["server"]).netloc, context, {})


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def running(bin_dir: str, scratch: str, name: str, args: str) -> Iterator[Callable[[], None]]:
    """Runs a binary, and yields a function that fails with the end of the binary's log if the process has exited."""
    log_path = pathlib.Path(scratch, f"{name}.log")
    with log_path.open("w") as log:
        process = subprocess.Popen([os.path.join(bin_dir, name), *args.split()], stdout=log, stderr=log)

    def assert_running() -> None:
        assert process.poll() is None, log_path.read_text()[-2000:]

    try:
        yield assert_running
    finally:
        process.kill()
        process.wait()


def write_kubeconfig(path: str, address: str, ca_file: str, token: str) -> None:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "parity", "cluster": {"server": f"https://{address}", "certificate-authority": ca_file}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "parity", "context": {"cluster": "parity", "user": "admin"}}],
        "current-context": "parity",
    }
    pathlib.Path(path).write_text(json.dumps(config))


@contextlib.contextmanager
def theirs(
    bin_dir: str, scratch: str, controllers: bool = False, authorization: str = "--authorization-mode=RBAC"
) -> Iterator[Server]:
    """Runs etcd and kube-apiserver. With `controllers`, also runs kube-controller-manager and kube-scheduler."""
    client_port, peer_port, port = free_ports(3)
    client_url = f"http://127.0.0.1:{client_port}"
    peer_url = f"http://127.0.0.1:{peer_port}"
    address = f"127.0.0.1:{port}"
    ca_file = f"{scratch}/apiserver.crt"
    token = secrets.token_hex()
    pathlib.Path(scratch, "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    key = f"{scratch}/accounts.pem"
    subprocess.run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key], check=True)
    is_older = f"v{TARGET_VERSION}." not in subprocess.check_output([f"{bin_dir}/kube-apiserver", "--version"], text=True)
    # Streaming lists need a newer etcd than Debian's.
    gates = "--feature-gates=WatchList=false"
    if is_older:
        gates += "".join(f",{gate}=true" for gate in FEATURE_GATES)

    with contextlib.ExitStack() as stack:
        liveness_checks = []

        def start(name: str, args: str) -> None:
            liveness_checks.append(stack.enter_context(running(bin_dir, scratch, name, args)))

        def connect(path: str) -> Server | None:
            """Returns a connection if `path` can be read."""
            for assert_running in liveness_checks:
                assert_running()
            context = ssl.create_default_context(cafile=ca_file)
            server = Server(address, context, {"Authorization": f"Bearer {token}"})
            return server if server.exists(path) else None

        start(
            "etcd",
            f"""--data-dir={scratch}/etcd --listen-client-urls={client_url} --advertise-client-urls={client_url}
            --listen-peer-urls={peer_url} --initial-advertise-peer-urls={peer_url} --initial-cluster=default={peer_url}""",
        )
        start(
            "kube-apiserver",
            f"""--etcd-servers={client_url} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
            --endpoint-reconciler-type=none --cert-dir={scratch} --token-auth-file={scratch}/tokens.csv
            {authorization} --service-account-key-file={key} --service-account-signing-key-file={key}
            --service-account-issuer=parity --service-cluster-ip-range=10.96.0.0/16 --allow-privileged {gates}
            --runtime-config=admissionregistration.k8s.io/v1beta1=true --kubelet-preferred-address-types=InternalIP""",
        )
        server = until("kube-apiserver is ready", lambda: connect("/readyz"))
        write_kubeconfig(f"{scratch}/kubeconfig", address, ca_file, token)

        if controllers:
            common = f"--kubeconfig={scratch}/kubeconfig --leader-elect=false --secure-port=0 --kube-api-qps=500 {gates}"
            if is_older:
                # In 1.34 this gate also makes the controllers wait for DeviceTaintRules, which 1.36 does not serve by default.
                common += ",DRADeviceTaints=false"
            start("kube-scheduler", common)
            start("kube-controller-manager", f"{common} --pvclaimbinder-sync-period=2s --flex-volume-plugin-dir={scratch}/flex")
            until("the controllers are running", lambda: connect("/api/v1/namespaces/default/serviceaccounts/default"))
        yield server
