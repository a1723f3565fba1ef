"""Clients for the two servers under comparison: a Trireme cluster, and a kube-apiserver with its own etcd."""

import base64
import contextlib
import http.client
import json
import os
import secrets
import socket
import ssl
import subprocess
import time
import urllib.parse

import yaml

# kube-apiserver takes several seconds to start, and much longer on a loaded machine.
TIMEOUT_SECONDS = 300
# Placeholder status code for a connection error.
NO_RESPONSE = 999


def until(description, check):
    """Polls `check` until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if found := check():
                return found
        time.sleep(0.1)
    raise TimeoutError(description)


class Server:
    def __init__(self, address, context, headers):
        self.connection = http.client.HTTPSConnection(address, context=context, timeout=TIMEOUT_SECONDS)
        self.headers = headers

    def request(self, method, path, body=None, media="application/json"):
        """Returns the status code and body of the response."""
        text = None if body is None else json.dumps(body, separators=(",", ":")).encode()
        try:
            self.connection.request(method, path, text, {"Content-Type": media, **self.headers})
            response = self.connection.getresponse()
            content = response.read()
        except ConnectionError as error:
            self.connection.close()
            return NO_RESPONSE, {"message": repr(error)}
        return response.status, json.loads(content) if content.startswith(b"{") else {"message": content.decode()}

    def request_ok(self, method, path, body=None, media="application/json"):
        code, content = self.request(method, path, body, media)
        assert code < 300, f"{self.connection.host}: {method} {path}: {content}"
        return content


def ours(kubeconfig, scratch):
    with open(kubeconfig) as file:
        config = yaml.safe_load(file)

    def lookup(kind, name):
        return next(entry[kind] for entry in config[f"{kind}s"] if entry["name"] == name)

    current = lookup("context", config["current-context"])
    cluster, user = lookup("cluster", current["cluster"]), lookup("user", current["user"])
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with open(f"{scratch}/client.pem", "wb") as file:
        file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
    context.load_cert_chain(f"{scratch}/client.pem")
    return Server(urllib.parse.urlparse(cluster["server"]).netloc, context, {})


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def theirs(bin_dir, scratch):
    client_port, peer_port, port = free_ports(3)
    client_url, peer_url = f"http://127.0.0.1:{client_port}", f"http://127.0.0.1:{peer_port}"
    token, key = secrets.token_hex(), f"{scratch}/accounts.pem"
    with open(f"{scratch}/tokens.csv", "w") as file:
        file.write(f"{token},admin,admin,system:masters\n")
    subprocess.run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key], check=True)
    commands = {
        "etcd": f"""--data-dir={scratch}/etcd --listen-client-urls={client_url} --advertise-client-urls={client_url}
            --listen-peer-urls={peer_url} --initial-advertise-peer-urls={peer_url} --initial-cluster=default={peer_url}""",
        "kube-apiserver": f"""--etcd-servers={client_url} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
            --endpoint-reconciler-type=none --cert-dir={scratch} --token-auth-file={scratch}/tokens.csv --authorization-mode=RBAC
            --service-account-key-file={key} --service-account-signing-key-file={key} --service-account-issuer=parity
            --service-cluster-ip-range=10.96.0.0/16 --allow-privileged --feature-gates=MutatingAdmissionPolicy=true
            --runtime-config=admissionregistration.k8s.io/v1beta1=true""",
    }
    with contextlib.ExitStack() as stack:
        started = []
        for name, args in commands.items():
            log = stack.enter_context(open(f"{scratch}/{name}.log", "w"))
            started.append(subprocess.Popen([os.path.join(bin_dir, name), *args.split()], stdout=log, stderr=log))
            stack.callback(started[-1].wait)
            stack.callback(started[-1].kill)

        def ready():
            for name, process in zip(commands, started):
                assert process.poll() is None, open(f"{scratch}/{name}.log").read()[-2000:]
            context = ssl.create_default_context(cafile=f"{scratch}/apiserver.crt")
            server = Server(f"127.0.0.1:{port}", context, {"Authorization": f"Bearer {token}"})
            return server if server.request("GET", "/readyz")[0] == 200 else None

        yield until("kube-apiserver is ready", ready)
