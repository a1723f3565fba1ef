"""The reference side of containers.py: runs the generated pods on kube-apiserver, a kubelet, containerd and runc.

`start` runs this file as a program under isolate.sh. The two processes exchange files in a scratch directory.
"""

import contextlib
import json
import mmap
import os
import pathlib
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple

import probe
import servers
from pod_cases import IMAGE, Case, parse_quantity
from servers import Object, Server, until

# A kubelet rejects loopback addresses. This address exists only in the private network namespace.
NODE_ADDRESS = "192.0.2.1"
# These paths are on the private file systems of isolate.sh.
STATE = pathlib.Path("/run/reference")
SOCKET = f"{STATE}/containerd.sock"
KUBELET_ROOT = "/var/lib/kubelet"
# The host-wide settings that a kubelet requires. KubeletInUserNamespace waives them only inside a user namespace.
REQUIRED_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
CONTAINERD_CONFIG = f"""
version = 2
grpc.address = "{SOCKET}"

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
restrict_oom_score_adj = true
# Loading a profile would affect the host.
disable_apparmor = true
containerd.snapshotter = "native"
cni.conf_dir = "{STATE}/cni"
"""


class Job(NamedTuple):
    """The input of the isolated process."""

    bin_dir: str
    node_bin_dir: str
    image_path: str
    # Trireme's node. The reference node gets the same name and the same allocatable resources.
    node: Object
    namespace: str
    cases: list[Case]


@contextlib.contextmanager
def start(job: Job, scratch: pathlib.Path) -> Iterator[Callable[[], list[list[Object]]]]:
    """Starts the isolated process, and yields a function that waits for its observations."""
    (scratch / "job.json").write_text(json.dumps(job))
    isolate = pathlib.Path(__file__).with_name("isolate.sh")
    # The parent death signal makes isolate.sh clean up even if this process is killed.
    process = subprocess.Popen(["setpriv", "--pdeathsig=TERM", isolate, scratch, sys.executable, "-B", __file__, scratch])

    def wait_for_observations() -> list[list[Object]]:
        assert process.wait() == 0, "the reference failed; see its output above"
        return list(json.loads((scratch / "observations.json").read_text()))

    try:
        yield wait_for_observations
    finally:
        process.terminate()
        process.wait()


def mask_sysctls() -> None:
    """Covers each required sysctl with a private file that has the required value. The kernel's value does not change."""
    for name, value in REQUIRED_SYSCTLS.items():
        file = STATE / name.replace("/", ".")
        file.write_text(f"{value}\n")
        subprocess.run(["mount", "--bind", file, f"/proc/sys/{name}"], check=True)


def reserve_all_but(allocatable: dict[str, str]) -> dict[str, str]:
    """Mounts the kubelet's root directory, and returns the reservations that leave exactly `allocatable` for pods."""
    os.mkdir(KUBELET_ROOT)
    size = parse_quantity(allocatable["ephemeral-storage"])
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", KUBELET_ROOT], check=True)
    file_system = os.statvfs(KUBELET_ROOT)
    capacity = {
        "cpu": os.sysconf("SC_NPROCESSORS_ONLN"),
        "memory": os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE - huge_page_bytes(allocatable),
        "ephemeral-storage": file_system.f_blocks * file_system.f_frsize,
    }
    return {name: f"{(total - parse_quantity(allocatable[name])) * 1000}m" for name, total in capacity.items()}


def huge_page_bytes(allocatable: dict[str, str]) -> int:
    return sum(int(parse_quantity(quantity)) for name, quantity in allocatable.items() if name.startswith("hugepages-"))


def kubelet_config(reserved: dict[str, str]) -> Object:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{SOCKET}",
        # Only processes in the private network namespace can connect.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        # Fail instead of writing a sysctl.
        "protectKernelDefaults": True,
        "makeIPTablesUtilChains": False,
        "failCgroupV1": False,
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "resolvConf": "",
        "volumePluginDir": f"{STATE}/volume-plugins",
        "systemReserved": reserved,
        "evictionHard": {"memory.available": "0%"},
        # The default delays volume updates by up to a minute.
        "syncFrequency": "3s",
    }


@contextlib.contextmanager
def running_node(job: Job, server: Server) -> Iterator[None]:
    name = job.node["metadata"]["name"]
    allocatable = job.node["status"]["allocatable"]
    reserved = reserve_all_but(allocatable)
    mask_sysctls()
    socket.sethostname(name)
    subprocess.run(["ip", "address", "add", NODE_ADDRESS, "dev", "lo"], check=True)
    os.environ["PATH"] = f"{job.node_bin_dir}:{os.environ['PATH']}"
    (STATE / "containerd.toml").write_text(CONTAINERD_CONFIG)
    (STATE / "kubelet.json").write_text(json.dumps(kubelet_config(reserved)))

    with contextlib.ExitStack() as stack:

        def start_daemon(program: str, args: str, is_ready: Callable[[], bool]) -> None:
            assert_running = stack.enter_context(servers.running(job.node_bin_dir, str(STATE), program, args))

            def check() -> bool:
                assert_running()
                return is_ready()

            until(f"{program} is ready", check)

        def has_same_allocatable() -> bool:
            code, node = server.request("GET", f"/api/v1/nodes/{name}")
            actual = node["status"]["allocatable"] if code == 200 else {}
            return all(
                parse_quantity(actual.get(resource, "0")) == parse_quantity(allocatable[resource]) for resource in reserved
            )

        start_daemon("containerd", f"--config={STATE}/containerd.toml", lambda: os.path.exists(SOCKET))
        ctr = ["ctr", f"--address={SOCKET}", "--namespace=k8s.io"]
        subprocess.run([*ctr, "images", "import", "--snapshotter=native", job.image_path], check=True, stdout=subprocess.DEVNULL)
        flags = f"--config={STATE}/kubelet.json --kubeconfig={STATE}/kubeconfig --node-ip={NODE_ADDRESS}"
        start_daemon("kubelet", flags, has_same_allocatable)
        yield


def main(scratch: pathlib.Path) -> None:
    assert os.getppid() == 1 and not os.listdir("/var/lib"), "kubelet.py must run under isolate.sh; run containers.py instead"
    job = Job(*json.loads((scratch / "job.json").read_text()))
    cases = [Case(*fields) for fields in job.cases]
    STATE.mkdir()
    with servers.theirs(job.bin_dir, str(STATE)) as server, running_node(job, server):
        observations = probe.run_cases(server, job.node, job.namespace, cases)
    (scratch / "observations.json").write_text(json.dumps(observations))


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
