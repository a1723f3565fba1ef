"""The two servers that are compared: a cluster by its kubeconfig, and a kube-apiserver with an etcd of its own."""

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

# kube-apiserver takes seconds to start, and a loaded machine many times that.
PATIENCE_SECONDS = 300
# In the place of a code.
NO_ANSWER = 999


def until(what, look):
    """What `look` answers once that is true."""
    end = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < end:
        with contextlib.suppress(OSError):
            if found := look():
                return found
        time.sleep(0.1)
    raise TimeoutError(what)


class Server:
    def __init__(self, address, context, headers):
        self.connection = http.client.HTTPSConnection(address, context=context, timeout=PATIENCE_SECONDS)
        self.headers = headers

    def ask(self, method, path, body=None, media="application/json"):
        """The code of the answer, and its content."""
        text = None if body is None else json.dumps(body, separators=(",", ":")).encode()
        try:
            self.connection.request(method, path, text, {"Content-Type": media, **self.headers})
            answer = self.connection.getresponse()
            content = answer.read()
        except ConnectionError as error:
            self.connection.close()
            return NO_ANSWER, {"message": repr(error)}
        return answer.status, json.loads(content) if content.startswith(b"{") else {"message": content.decode()}

    def must(self, method, path, body=None, media="application/json"):
        code, content = self.ask(method, path, body, media)
        assert code < 300, f"{self.connection.host}: {method} {path}: {content}"
        return content


def ours(kubeconfig, scratch):
    with open(kubeconfig) as file:
        config = yaml.safe_load(file)

    def named(kind, name):
        return next(entry[kind] for entry in config[f"{kind}s"] if entry["name"] == name)

    current = named("context", config["current-context"])
    cluster, user = named("cluster", current["cluster"]), named("user", current["user"])
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with open(f"{scratch}/client.pem", "wb") as file:
        file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
    context.load_cert_chain(f"{scratch}/client.pem")
    return Server(urllib.parse.urlparse(cluster["server"]).netloc, context, {})


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def theirs(programs, scratch):
    store, peers, port = free_ports(3)
    store, peers = f"http://127.0.0.1:{store}", f"http://127.0.0.1:{peers}"
    token, key = secrets.token_hex(), f"{scratch}/accounts.pem"
    with open(f"{scratch}/tokens.csv", "w") as file:
        file.write(f"{token},admin,admin,system:masters\n")
    subprocess.run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key], check=True)
    commands = {
        "etcd": f"""--data-dir={scratch}/etcd --listen-client-urls={store} --advertise-client-urls={store}
            --listen-peer-urls={peers} --initial-advertise-peer-urls={peers} --initial-cluster=default={peers}""",
        "kube-apiserver": f"""--etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
            --endpoint-reconciler-type=none --cert-dir={scratch} --token-auth-file={scratch}/tokens.csv --authorization-mode=RBAC
            --service-account-key-file={key} --service-account-signing-key-file={key} --service-account-issuer=parity
            --service-cluster-ip-range=10.96.0.0/16 --allow-privileged --feature-gates=MutatingAdmissionPolicy=true
            --runtime-config=admissionregistration.k8s.io/v1beta1=true""",
    }
    with contextlib.ExitStack() as stack:
        started = []
        for name, words in commands.items():
            log = stack.enter_context(open(f"{scratch}/{name}.log", "w"))
            started.append(subprocess.Popen([os.path.join(programs, name), *words.split()], stdout=log, stderr=log))
            stack.callback(started[-1].wait)
            stack.callback(started[-1].kill)

        def ready():
            for name, process in zip(commands, started):
                assert process.poll() is None, open(f"{scratch}/{name}.log").read()[-2000:]
            context = ssl.create_default_context(cafile=f"{scratch}/apiserver.crt")
            server = Server(f"127.0.0.1:{port}", context, {"Authorization": f"Bearer {token}"})
            return server if server.ask("GET", "/readyz")[0] == 200 else None

        yield until("kube-apiserver is ready", ready)
