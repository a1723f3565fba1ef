"""Builds the image that contains probe.sh, runs generated pods on one node, and collects what their containers report."""

import concurrent.futures
import hashlib
import io
import json
import pathlib
import re
import tarfile

from pod_cases import IMAGE, MAX_POD_MILLICORES, SETTINGS, Case, all_containers, parse_quantity
from servers import MERGE_PATCH, STRATEGIC_PATCH, Object, Server, until

BUSYBOX = pathlib.Path("/bin/busybox")
# A kubelet syncs pods every few seconds here. The rest is a margin for a loaded machine.
STEP_TIMEOUT_SECONDS = 90
# Each poll can read the logs of all containers of a pod.
POLL_INTERVAL_SECONDS = 0.5
# Covers the CPU requests of Trireme's own pods.
SYSTEM_POD_MILLICORES = 100


def tar_archive(files: dict[str, bytes], links: dict[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
        for name, target in links.items():
            entry = tarfile.TarInfo(name)
            entry.type = tarfile.SYMTYPE
            entry.linkname = target
            archive.addfile(entry)
    return buffer.getvalue()


def image_archive(architecture: str) -> bytes:
    """Returns IMAGE in the format of `docker save`. Its default command lets it serve as the sandbox image too."""
    programs = {"bin/busybox": BUSYBOX.read_bytes(), "bin/probe": pathlib.Path(__file__).with_suffix(".sh").read_bytes()}
    layer = tar_archive(programs, {f"bin/{name}": "busybox" for name in ("sed", "sh", "sleep", "stat", "tr")})
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Cmd": ["sleep", "86400"], "Env": ["PATH=/bin", "FROM_IMAGE=image", "OVERRIDDEN=image"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    files = {"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return tar_archive(files, {})


def container_statuses(pod: Object) -> Object:
    statuses = pod["status"].get("initContainerStatuses", []) + pod["status"].get("containerStatuses", [])
    return {status["name"]: status for status in statuses}


def has_converged(pod: Object) -> bool:
    """Returns True if the pod is ready, and its status shows the resources in its spec."""
    conditions = {condition["type"] for condition in pod["status"].get("conditions", []) if condition["status"] == "True"}
    if "Ready" not in conditions or conditions & {"PodResizePending", "PodResizeInProgress"}:
        return False
    if pod["status"].get("observedGeneration") != pod["metadata"]["generation"]:
        return False

    statuses = container_statuses(pod)
    for container in all_containers(pod["spec"]):
        status = statuses[container["name"]]
        if "running" not in status["state"]:
            continue
        for section, desired in container.get("resources", {}).items():
            actual = status.get("resources", {}).get(section, {})
            if any(parse_quantity(actual.get(name, "0")) != parse_quantity(value) for name, value in desired.items()):
                return False
    return True


class PodRun:
    """One generated pod on one node."""

    def __init__(self, server: Server, namespace: str, case: Case) -> None:
        self.server = server.clone()
        self.case = case
        self.collection = f"/api/v1/namespaces/{namespace}/pods"
        self.path = f"{self.collection}/{case.name}"

    def run(self) -> list[Object]:
        """Returns an observation after the pod's start and after each resize. A timeout is the last observation."""
        observations = []
        self.server.request_ok("POST", self.collection, self.case.pod)
        try:
            observations.append(self.observe("start"))
            for number, patch in enumerate(self.case.resizes, 1):
                code, _ = self.server.request("PATCH", f"{self.path}/resize", patch, STRATEGIC_PATCH)
                observations.append({"code": code, **self.observe(f"resize-{number}")})
        except TimeoutError as error:
            observations.append({"timeout": str(error), "status": self.get()["status"]})
        finally:
            self.server.request_ok("DELETE", self.path)
            until(f"{self.case.name} is deleted", lambda: not self.server.exists(self.path), interval=POLL_INTERVAL_SECONDS)
        return observations

    def get(self) -> Object:
        return self.server.request_ok("GET", self.path)

    def observe(self, step: str) -> Object:
        until("the status matches the spec", lambda: has_converged(self.get()), STEP_TIMEOUT_SECONDS, POLL_INTERVAL_SECONDS)
        # Volumes are updated atomically, so a volume that shows this step also shows the effect of the resize.
        self.server.request_ok("PATCH", self.path, {"metadata": {"labels": {"step": step}}}, MERGE_PATCH)
        observation = {
            container["name"]: self.wait_for_report(container, step) for container in all_containers(self.case.pod["spec"])
        }

        pod = self.get()
        observation["podLimits"] = pod["spec"].get("resources", {}).get("limits", {})
        observation["status"] = {field: pod["status"].get(field) for field in ("qosClass", "resources", "allocatedResources")}
        for name, status in container_statuses(pod).items():
            observation[name]["status"] = {
                field: status.get(field) for field in ("resources", "allocatedResources", "restartCount")
            }
        return self.normalize(observation, pod)

    def wait_for_report(self, container: Object, step: str) -> Object:
        if container["args"][0] == "once":
            step = self.case.pod["metadata"]["labels"]["step"]

        def read_report() -> Object | None:
            _, log = self.server.request("GET", f"{self.path}/log?container={container['name']}")
            report, end, _ = log["message"].rpartition("begin\n")[2].partition(f"end {step}\n")
            if not end:
                return None
            return {name: value for name, _, value in (line.partition("=") for line in report.splitlines())}

        return until(f"{container['name']} reports {step}", read_report, STEP_TIMEOUT_SECONDS, POLL_INTERVAL_SECONDS)

    def normalize(self, observation: Object, pod: Object) -> Object:
        """Replaces or removes the values that depend on the cluster or the host."""
        service = self.server.request_ok("GET", "/api/v1/namespaces/default/services/kubernetes")
        text = json.dumps(observation)
        text = text.replace(pod["metadata"]["uid"], "POD_UID")
        text = text.replace(pod["status"]["hostIP"], "HOST_IP")
        text = text.replace(service["spec"]["clusterIP"], "SERVICE_IP")
        # A kubelet adds these annotations to its own copy of the pod.
        text = re.sub(r'\\\\nkubernetes\.io/config\.(seen|source)=\\"[^"]*"', "", text)
        # With restrict_oom_score_adj, containerd never sets a negative OOM score, which would need CAP_SYS_RESOURCE.
        text = re.sub(r'(oom_score_adj": ")-\d+', r"\g<1>0", text)
        return dict(json.loads(text))


def run_cases(server: Server, node: Object, namespace: str, cases: list[Case]) -> list[list[Object]]:
    """Runs as many pods at a time as fit on `node`, and returns the observations for each case."""
    path = f"/api/v1/namespaces/{namespace}"
    server.request_ok("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
    server.request_ok("POST", f"{path}/serviceaccounts", {"metadata": {"name": "probe"}})
    server.request_ok("POST", f"{path}/configmaps", SETTINGS)

    free_millicores = int(parse_quantity(node["status"]["allocatable"]["cpu"]) * 1000) - SYSTEM_POD_MILLICORES
    pool = concurrent.futures.ThreadPoolExecutor(free_millicores // MAX_POD_MILLICORES)
    try:
        return list(pool.map(lambda case: PodRun(server, namespace, case).run(), cases))
    finally:
        pool.shutdown(cancel_futures=True)
        server.request("DELETE", path)
