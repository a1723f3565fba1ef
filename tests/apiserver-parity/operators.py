"""Checks that the unmodified manifests of three operators apply to a cluster without nodes, and that their example
resources round-trip.

Usage: operators.py KUBECONFIG BIN_DIR SOURCES. BIN_DIR contains kubectl and helm. SOURCES contains each operator's
repository under its name.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile

import yaml

WEBHOOKS = "mutatingwebhookconfigurations,validatingwebhookconfigurations"
APPLY = ["apply", "--server-side", "-o", "name"]


def run(program, *args, text=None, check=True):
    result = subprocess.run([os.path.join(sys.argv[2], program), *map(str, args)], input=text, capture_output=True, text=True)
    assert not check or result.returncode == 0, f"{program} {args}: {result.stderr}"
    return result


def contains(found, written):
    """Returns True if `found` contains `written`. Defaults may have been added, including in place of null."""
    if isinstance(written, dict):
        return isinstance(found, dict) and all(contains(found.get(key), value) for key, value in written.items())
    if isinstance(written, list):
        return isinstance(found, list) and len(found) == len(written) and all(map(contains, found, written))
    return written is None or found == written


def cert_manager(source):
    chart = source / "deploy/charts/cert-manager"
    # Skip the chart's only hook, a pod that waits for the other pods.
    run("helm", "install", "cert-manager", chart, "-n", "cert-manager", "--create-namespace", "--set", "crds.enabled=true", "--no-hooks")
    return [source / "test/fixtures/cert-manager-resources.yaml"], True


def cloudnative_pg(source):
    run("kubectl", *APPLY, "-f", max(source.glob("releases/cnpg-*.yaml")))
    names = ["cluster-example-full", "cluster-example-with-roles", "backup-example", "database-example"]
    return [source / f"docs/src/samples/{name}.yaml" for name in names], True


def prometheus_operator(source):
    for folder in ["prometheus-operator-crd", "rbac/prometheus-operator-crd", "rbac/prometheus-operator", "admission-webhook"]:
        run("kubectl", *APPLY, "-f", source / "example" / folder)
        established()
    return [file for guide in ["getting-started", "alerting"] for file in sorted(source.glob(f"example/user-guides/{guide}/*.yaml"))], False


def established():
    run("kubectl", "wait", "--for=condition=Established", "crd", "--all", "--timeout=120s")


def main():
    for install in (cert_manager, cloudnative_pg, prometheus_operator):
        name = install.__name__.replace("_", "-")
        files, has_webhooks = install(pathlib.Path(sys.argv[3]) / name)
        established()
        groups = run("kubectl", "get", "crd", "-o", "jsonpath={.items[*].spec.group}").stdout.split()
        examples = [it for file in files for it in yaml.safe_load_all(file.read_text()) if it and it.get("apiVersion", "").split("/")[0] in groups]
        assert examples, f"{name} has no examples"
        if has_webhooks:
            # The operator cannot run without a node, so writes that its webhooks intercept must be rejected.
            rejected = run("kubectl", *APPLY, "-f", "-", text=json.dumps(examples[0]), check=False)
            assert "failed calling webhook" in rejected.stderr, rejected
            run("kubectl", "delete", WEBHOOKS, "--all")
        for example in examples:
            run("kubectl", *APPLY, "-f", "-", text=json.dumps(example))
            kind, metadata = f"{example['kind']}.{example['apiVersion'].split('/')[0]}", example["metadata"]
            found = run("kubectl", "get", kind, metadata["name"], "-n", metadata.get("namespace", "default"), "-o", "json").stdout
            assert contains(json.loads(found), example), f"{example} was read back as {found}"
            replaced = run("kubectl", "replace", "-o", "json", "-f", "-", text=found).stdout
            assert json.loads(replaced) == json.loads(found), f"{found} changed when it was written back: {replaced}"
        print(f"{name}: installed, and {len(examples)} custom resources round-tripped")


with tempfile.TemporaryDirectory() as home:
    os.environ.update(KUBECONFIG=sys.argv[1], HOME=home)
    main()
