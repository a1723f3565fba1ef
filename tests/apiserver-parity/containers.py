"""Compares what containers see on a Trireme node and on a kubelet with containerd and runc.

Each seed defines a pod and two in-place resizes. After the start and after each resize, the suite compares every
container's arguments, environment, downward API files, cgroup limits and OOM score, and the QoS class and resources in
the pod's status. It needs root and a statically linked /bin/busybox.
"""

import argparse
import json
import math
import os
import pathlib
import secrets
import signal
import subprocess
import sys
import tempfile
from typing import Any

import kubelet
import probe
import servers
from pod_cases import Case, Generator, all_containers, parse_quantity, resource_selectors
from report import Difference, Report, differing_fields, skip
from servers import Object


def missing_prerequisite() -> str | None:
    if not probe.BUSYBOX.exists():
        return f"{probe.BUSYBOX} is missing; run `scripts/setup.sh test`"
    attempt = subprocess.run("unshare --mount --pid --net --cgroup --fork true".split(), capture_output=True, text=True)
    if attempt.returncode != 0:
        return f"the kubelet needs root and its own namespaces: {attempt.stderr.strip()}"
    return None


def version_of(program: str) -> str:
    """Returns the major and minor version of a Kubernetes binary."""
    output = subprocess.check_output([program, "--version"], text=True)
    return ".".join(output.removeprefix("Kubernetes v").split(".")[:2])


def describe(case: Case, step: int) -> str:
    spec = case.pod["spec"]
    resources = {"pod": spec.get("resources")} | {container["name"]: container["resources"] for container in all_containers(spec)}
    return f"resources {json.dumps(resources)}, resizes {json.dumps(case.resizes[:step])}"


def format_value(value: Any, selector: Object | None, defaults: list[tuple[str, Object]]) -> str:
    """Formats an observed value. A limit that equals one of `defaults` gets its name, for differences.txt to match."""
    if selector and selector["resource"].startswith("limits."):
        resource = selector["resource"].removeprefix("limits.")
        divisor = parse_quantity(selector.get("divisor", "1"))
        for origin, limits in defaults:
            if resource in limits and value == str(math.ceil(parse_quantity(limits[resource]) / divisor)):
                return f"{origin}({value})"
    return json.dumps(value)


def compare(report: Report, case: Case, allocatable: Object, our_steps: list[Object], their_steps: list[Object]) -> None:
    selectors = resource_selectors(case.pod["spec"])
    earlier_defaults: list[tuple[str, Object]] = []
    # The lists differ in length only after a timeout, which is a failure even if it occurs on both sides.
    for step, (ours, theirs) in enumerate(zip(our_steps, their_steps, strict=False)):
        name = f"{case.name} resize-{step}" if step else f"{case.name} start"
        if "timeout" in ours or "timeout" in theirs:
            summary = f"{name} timeout: {json.dumps(ours.get('timeout'))} {json.dumps(theirs.get('timeout'))}"
            status = (ours if "timeout" in ours else theirs)["status"]
            report.record([Difference(summary, f"{describe(case, step)}, status {json.dumps(status)}")])
            return

        defaults = [("pod-limit", theirs["podLimits"]), ("allocatable", allocatable), *earlier_defaults]
        differences = []
        for field, *values in differing_fields(ours, theirs):
            results = " ".join(format_value(value, selectors.get(field), defaults) for value in values)
            differences.append(Difference(f"{name} {field}: {results}", describe(case, step)))
        report.record(differences)
        earlier_defaults.append(("earlier-pod-limit", theirs["podLimits"]))


def main(args: argparse.Namespace, scratch: pathlib.Path) -> bool:
    print(f"seed {args.seed}; to replay pod-N, pass --seed N --count 1", flush=True)
    trireme = servers.ours(args.kubeconfig, str(scratch))
    node = servers.until("Trireme has a node", lambda: trireme.request_ok("GET", "/api/v1/nodes")["items"])[0]
    image = scratch / "image.tar"
    image.write_bytes(probe.image_archive(node["status"]["nodeInfo"]["architecture"]))
    subprocess.run([args.trireme, "image", "import", "--data", pathlib.Path(args.kubeconfig).parent, image], check=True)

    cases = [Generator(args.seed + offset).case(node["metadata"]["name"]) for offset in range(args.count)]
    version = min(version_of(f"{args.bin_dir}/kube-apiserver"), version_of(f"{args.node_bin_dir}/kubelet"))
    if version != servers.TARGET_VERSION:
        skip(f"Kubernetes {version} cannot resize pods that have pod-level resources")
        cases = [case._replace(resizes=[]) if "resources" in case.pod["spec"] else case for case in cases]

    namespace = f"containers-{secrets.token_hex(4)}"
    job = kubelet.Job(args.bin_dir, args.node_bin_dir, str(image), node, namespace, cases)
    with kubelet.start(job, scratch) as wait_for_reference:
        ours = probe.run_cases(trireme, node, namespace, cases)
        theirs = wait_for_reference()
    if args.output:
        args.output.write_text(json.dumps({"cases": cases, "trireme": ours, "kubernetes": theirs}, indent=2))

    report = Report("containers", version)
    for case, our_steps, their_steps in zip(cases, ours, theirs, strict=True):
        compare(report, case, node["status"]["allocatable"], our_steps, their_steps)
    return report.finish(exhaustive=False)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kubeconfig", help="kubeconfig in the data directory of `trireme up --nodes 1`")
    parser.add_argument("bin_dir", type=os.path.abspath, help="directory that contains kube-apiserver and etcd")
    parser.add_argument("node_bin_dir", type=os.path.abspath, help="directory that contains kubelet, containerd, ctr and runc")
    parser.add_argument("trireme", help="the trireme binary, which imports the test image")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first pod")
    parser.add_argument("--count", type=int, default=30, help="number of pods")
    parser.add_argument("--output", type=pathlib.Path, help="save the pods and all observations to this JSON file")
    arguments = parser.parse_args()
    if reason := missing_prerequisite():
        skip(reason)
        sys.exit(0)
    # Clean up after SIGTERM as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as directory:
        sys.exit(0 if main(arguments, pathlib.Path(directory)) else 1)
