"""The rules of `trireme import`, between two Trireme servers."""

import contextlib
import tempfile
import unittest
from pathlib import Path
from typing import ClassVar

from clusters import HOLD, JsonObject, Trireme, eventually, manifest, pod_template
from generator import widget_crd

CORE = "/api/v1/namespaces/default"
APPS = "/apis/apps/v1/namespaces/default"
BATCH = "/apis/batch/v1/namespaces/default"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"


def only(patterns: str) -> list[str]:
    return ["--exclude", "*", "--include", patterns]


class Rules(unittest.TestCase):
    source: ClassVar[Trireme]
    target: ClassVar[Trireme]

    @classmethod
    def setUpClass(cls) -> None:
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cls.source = Trireme(stack, f"{directory}/source", 16440)
        cls.target = Trireme(stack, f"{directory}/target", 16450)

    def copy(self, patterns: str, *flags: str) -> dict[str, str]:
        return self.target.predicted_report("--kubeconfig", self.source.kubeconfig, *only(patterns), *flags)

    def test_a_partitioned_stateful_set_is_held_and_keeps_its_revisions(self) -> None:
        def pods(cluster: Trireme) -> list[tuple[str, bool]]:
            items = cluster.get(f"{CORE}/pods?labelSelector=app=db")["items"]
            return [(pod["spec"]["containers"][0]["image"], HOLD in pod["metadata"].get("annotations", {})) for pod in items]

        spec = {
            "replicas": 2,
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"rollingUpdate": {"partition": 1}},
            "selector": {"matchLabels": {"app": "db"}},
            "template": pod_template("db", 1),
        }
        self.source.send("POST", f"{APPS}/statefulsets", manifest("apps/v1", "StatefulSet", "db", spec=spec))
        eventually(lambda: self.source.get(f"{APPS}/statefulsets/db")["status"].get("replicas") == 2, "the pods exist")
        self.source.send("PATCH", f"{APPS}/statefulsets/db", {"spec": {"template": pod_template("db", 2)}})
        running = [("local/db:1", False), ("local/db:2", False)]
        eventually(lambda: pods(self.source) == running, "the canary exists")

        self.copy("StatefulSet/db")
        eventually(lambda: pods(self.target) == [("local/db:1", True), ("local/db:2", True)], "the pods are held")
        self.target.report("--start", *only("StatefulSet/db"))
        eventually(lambda: pods(self.target) == running, "the pods have started")

    def test_a_cron_job_does_not_repeat_a_run(self) -> None:
        spec = {
            "schedule": "0 0 29 2 *",
            "suspend": True,
            "jobTemplate": {"spec": {"template": pod_template("a", 1, restartPolicy="Never")}},
        }
        path = f"{BATCH}/cronjobs/backup"
        self.source.send("POST", f"{BATCH}/cronjobs", manifest("batch/v1", "CronJob", "backup", spec=spec))
        self.source.send("PATCH", f"{path}/status", {"status": {"lastScheduleTime": "2020-01-01T00:00:00Z"}})

        self.copy("CronJob/backup")
        self.target.send("PATCH", path, {"spec": {"suspend": False}})
        self.assertIn("skips the runs", self.target.predicted_report("--start", *only("CronJob"))["CronJob.batch default/backup"])
        self.assertGreater(self.target.get(path)["status"]["lastScheduleTime"], "2025")
        jobs = self.target.get(f"{BATCH}/jobs")["items"]
        self.assertEqual([job for job in jobs if job["metadata"]["name"].startswith("backup")], [])

    def test_a_held_stateful_set_keeps_its_claims(self) -> None:
        storage = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        spec = {
            "selector": {"matchLabels": {"app": "queue"}},
            "template": pod_template("queue", 1),
            "podManagementPolicy": "Parallel",
            "volumeClaimTemplates": [{"metadata": {"name": "log"}, "spec": storage}],
            "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
        }
        pod, claim = f"{CORE}/pods/queue-0", f"{CORE}/persistentvolumeclaims/log-queue-0"
        self.source.send("POST", f"{APPS}/statefulsets", manifest("apps/v1", "StatefulSet", "queue", spec=spec))
        eventually(lambda: self.source.get(f"{APPS}/statefulsets/queue")["status"].get("replicas"), "the pod exists")

        report = self.copy("StatefulSet/queue,PersistentVolumeClaim/log-*")
        self.assertIn("can delete its data", report["StatefulSet.apps default/queue"])
        self.target.wait_for(pod)
        self.target.send("PATCH", f"{APPS}/statefulsets/queue", {"spec": {"replicas": 0}})
        eventually(lambda: not self.target.has(pod), "the pod is deleted")
        self.assertNotIn("ownerReferences", self.target.get(claim)["metadata"])

    def test_a_replacement_keeps_the_hold(self) -> None:
        spec = {"replicas": 0, "selector": {"matchLabels": {"app": "web"}}, "template": pod_template("web", 1)}
        deployment = manifest("apps/v1", "Deployment", "web", spec=spec)
        self.source.send("POST", f"{APPS}/deployments", deployment)
        self.copy("Deployment/web")
        self.assertIn(HOLD, self.target.send("PUT", f"{APPS}/deployments/web", deployment)["metadata"]["annotations"])

    def test_a_held_pool_assigns_no_address(self) -> None:
        pools = "/apis/metallb.io/v1beta1/namespaces/default/ipaddresspools"
        pool = manifest("metallb.io/v1beta1", "IPAddressPool", "lan", spec={"addresses": ["192.0.2.8/32"], "autoAssign": False})
        self.source.send("POST", pools, pool)
        self.copy("IPAddressPool/lan")

        def status() -> JsonObject:
            return dict(self.target.get(f"{CORE}/services/front")["status"])

        spec = {"type": "LoadBalancer", "loadBalancerIP": "192.0.2.8", "ports": [{"port": 81}]}
        self.target.send("POST", f"{CORE}/services", manifest("v1", "Service", "front", spec=spec))
        eventually(lambda: "is held" in str(status()), "the Service waits")
        self.assertNotIn("ingress", status()["loadBalancer"])
        self.target.report("--start", *only("IPAddressPool"))
        eventually(lambda: "192.0.2.8" in str(status()["loadBalancer"]), "the Service has its address")

    def test_a_held_gateway_gets_no_proxies(self) -> None:
        gateways = "/apis/gateway.networking.k8s.io/v1/namespaces/default/gateways"
        # Only the target has the class, so the source creates no proxies that would be imported.
        controller = {"controllerName": "trireme.io/gateway-controller"}
        gateway_class = manifest("gateway.networking.k8s.io/v1", "GatewayClass", "own", spec=controller)
        self.target.send("POST", "/apis/gateway.networking.k8s.io/v1/gatewayclasses", gateway_class)
        spec = {"gatewayClassName": "own", "listeners": [{"name": "http", "port": 8081, "protocol": "HTTP"}]}
        self.source.send("POST", gateways, manifest("gateway.networking.k8s.io/v1", "Gateway", "edge", spec=spec))
        self.copy("Gateway/edge")

        eventually(lambda: "is held" in str(self.target.get(f"{gateways}/edge")["status"]), "the Gateway waits")
        self.assertFalse(self.target.has(f"{APPS}/deployments/edge-own"))
        self.target.report("--start", *only("Gateway"))
        self.target.wait_for(f"{APPS}/deployments/edge-own")

    def test_a_deleted_public_binding_is_reported(self) -> None:
        self.source.send("DELETE", f"{RBAC}/clusterrolebindings/system:public-info-viewer")
        report = self.target.report("--kubeconfig", self.source.kubeconfig, "--dry-run")
        reported = [name for name, result in report.items() if "access to all clients" in result]
        self.assertEqual(reported, ["ClusterRoleBinding.rbac.authorization.k8s.io system:public-info-viewer"])

    def test_a_repeated_import_reports_deleted_objects(self) -> None:
        for name in "key-kept", "key-revoked":
            self.source.send("POST", f"{CORE}/secrets", manifest("v1", "Secret", name))
        self.copy("Secret/key-*")
        self.source.send("DELETE", f"{CORE}/secrets/key-revoked")
        leftovers = [name for name, line in self.copy("Secret/key-*").items() if "only the target" in line]
        self.assertEqual(leftovers, ["Secret default/key-revoked"])

    def test_a_final_import_of_jobs_keeps_owners_and_reports_deleted_jobs(self) -> None:
        spec = {"suspend": True, "template": pod_template("job", 1, restartPolicy="Never")}
        owner = self.source.send("POST", f"{CORE}/configmaps", manifest("v1", "ConfigMap", "run-owner"))
        self.source.send("POST", f"{BATCH}/jobs", manifest("batch/v1", "Job", "run-early", spec=spec))
        self.copy("*/run-*")

        owners = [{"apiVersion": "v1", "kind": "ConfigMap", "name": "run-owner", "uid": owner["metadata"]["uid"]}]
        self.source.send("DELETE", f"{BATCH}/jobs/run-early?propagationPolicy=Background")
        self.source.send("POST", f"{BATCH}/jobs", manifest("batch/v1", "Job", "run-late", {"ownerReferences": owners}, spec=spec))
        self.assertRegex(self.copy("Job")["Job.batch default/run-early"], "^held: only the target")
        self.assertEqual(self.target.get(f"{BATCH}/jobs/run-late")["metadata"]["ownerReferences"], owners)

    def test_a_conflict_needs_a_flag(self) -> None:
        original = self.source.send("POST", f"{CORE}/configmaps", manifest("v1", "ConfigMap", "both", data={"a": "source"}))
        self.target.send(
            "POST", f"{CORE}/configmaps?fieldManager=other", manifest("v1", "ConfigMap", "both", data={"a": "target"})
        )

        for action, result, value in (
            ("reject", "rejected", "target"),
            ("keep", "exists", "target"),
            ("replace", "imported", "source"),
        ):
            self.assertRegex(
                self.copy("ConfigMap/both", "--on-conflict", action)["ConfigMap default/both"], f"^{result}: .*data.a"
            )
            stored = self.target.get(f"{CORE}/configmaps/both")
            self.assertEqual(stored["data"], {"a": value})
        self.assertEqual(stored["metadata"]["managedFields"], original["metadata"]["managedFields"])

    def test_the_settings_of_the_source_replace_the_defaults(self) -> None:
        mesh = "/api/v1/namespaces/istio-system/configmaps/istio"
        binding = f"{RBAC}/clusterrolebindings/cluster-admin"
        self.source.send("PATCH", mesh, {"data": {"mesh": "outboundTrafficPolicy: {mode: REGISTRY_ONLY}"}})
        self.source.send(
            "PATCH", binding, {"subjects": self.source.get(binding)["subjects"] + [{"kind": "Group", "name": "ops"}]}
        )

        self.assertIn("data.mesh", self.copy("*")["ConfigMap istio-system/istio"])
        self.assertIn("REGISTRY_ONLY", self.target.get(mesh)["data"]["mesh"])
        self.assertEqual(self.target.get(binding)["subjects"][-1]["name"], "ops")

    def test_storage_classes_keep_their_policy_and_default(self) -> None:
        def create(name: str, metadata: JsonObject) -> None:
            fields = {"provisioner": "rancher.io/local-path", "reclaimPolicy": "Retain"}
            self.source.send("POST", CLASSES, manifest("storage.k8s.io/v1", "StorageClass", name, metadata, **fields))

        self.source.send("DELETE", f"{CLASSES}/local-path")
        create("safe", {"annotations": {DEFAULT_CLASS: "true"}})
        self.copy("StorageClass")
        self.assertNotIn(DEFAULT_CLASS, self.target.get(f"{CLASSES}/local-path")["metadata"].get("annotations", {}))

        create("local-path", {})
        self.copy("StorageClass")
        stored = self.target.get(f"{CLASSES}/local-path")
        self.assertEqual((stored["reclaimPolicy"], stored["provisioner"]), ("Retain", "rancher.io/local-path"))

    def test_a_bare_pod_waits_for_its_node(self) -> None:
        self.source.send("POST", "/api/v1/nodes", manifest("v1", "Node", "old"))
        self.source.send(
            "POST", f"{CORE}/pods", manifest("v1", "Pod", "bare", spec=pod_template("bare", 1, nodeName="old")["spec"])
        )
        self.copy("Pod/bare")
        self.assertEqual(self.target.get(f"{CORE}/pods/bare")["spec"]["nodeName"], "old")
        self.assertIn("held: its node old does not exist", self.target.report("--start", *only("Pod/bare"))["Pod default/bare"])

    def test_a_bound_volume_survives_its_pending_deletion(self) -> None:
        path = "/api/v1/persistentvolumes/data"
        storage = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
        volume = {**storage, "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/srv"}}
        claim = {**storage, "resources": {"requests": {"storage": "1Gi"}}}
        self.source.send("POST", "/api/v1/persistentvolumes", manifest("v1", "PersistentVolume", "data", spec=volume))
        self.source.send("POST", f"{CORE}/persistentvolumeclaims", manifest("v1", "PersistentVolumeClaim", "data", spec=claim))
        eventually(lambda: self.source.get(path)["status"]["phase"] == "Bound", "the source has bound the volume")
        self.source.send("DELETE", path)

        self.assertIn("deletion is cancelled", self.copy("*")["PersistentVolume data"])
        eventually(lambda: self.target.get(path)["status"]["phase"] == "Bound", "the target has bound the volume")

    def test_an_unenforced_policy_must_be_excluded(self) -> None:
        crd = widget_crd("v1")
        crd["metadata"]["name"] = "ciliumnetworkpolicies.cilium.io"
        crd["spec"].update(group="cilium.io", names={"kind": "CiliumNetworkPolicy", "plural": "ciliumnetworkpolicies"})
        policies = "/apis/cilium.io/v1/namespaces/default/ciliumnetworkpolicies"
        self.source.send("POST", CRDS, crd)
        self.source.wait_for(policies)
        self.source.send("POST", policies, manifest("cilium.io/v1", "CiliumNetworkPolicy", "deny"))

        for flags, result in ([], "rejected"), (["--exclude", "CiliumNetworkPolicy"], "skipped"):
            report = self.target.report("--kubeconfig", self.source.kubeconfig, "--dry-run", *flags)
            self.assertRegex(report["CiliumNetworkPolicy.cilium.io default/deny"], f"^{result}")

    def test_the_report_has_the_warnings_of_the_target(self) -> None:
        rules = manifest("v1", "ConfigMap", "coredns-custom", data={"a.override": "rewrite name old.example new.example"})
        self.source.send("POST", "/api/v1/namespaces/kube-system/configmaps", rules)
        backend = {"service": {"name": "web", "port": {"number": 80}}}
        ingress = manifest("networking.k8s.io/v1", "Ingress", "web", spec={"defaultBackend": backend})
        ingress["metadata"]["annotations"] = {"nginx.ingress.kubernetes.io/auth-url": "http://login.example"}
        self.source.send("POST", "/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress)

        report = self.copy("ConfigMap/coredns-custom,Ingress/web")
        self.assertIn("rewrite name old.example", report["ConfigMap kube-system/coredns-custom"])
        self.assertIn("auth-url", report["Ingress.networking.k8s.io default/web"])

    def test_an_ingress_whose_class_does_not_exist_is_reported(self) -> None:
        spec = {"ingressClassName": "internal", "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
        ingress = manifest("networking.k8s.io/v1", "Ingress", "internal", spec=spec)
        self.source.send("POST", "/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress)

        report = self.copy("Ingress/internal")
        self.assertIn("the built-in gateway serves it", report["Ingress.networking.k8s.io default/internal"])

    def test_a_load_balancer_stays_restricted(self) -> None:
        service = manifest("v1", "Service", "restricted", spec={"type": "LoadBalancer", "ports": [{"port": 8082}]})
        annotation = "service.beta.kubernetes.io/load-balancer-source-ranges"
        service["metadata"]["annotations"] = {annotation: "192.0.2.0/25, 10.0.0.0/8"}
        self.source.send("POST", f"{CORE}/services", service)

        self.copy("Service/restricted")
        imported = self.target.get(f"{CORE}/services/restricted")
        self.assertEqual(imported["spec"]["loadBalancerSourceRanges"], ["192.0.2.0/25", "10.0.0.0/8"])

    def test_a_misspelled_pattern_is_an_error(self) -> None:
        modes: list[list[str | Path]] = [["--start"], ["--kubeconfig", self.source.kubeconfig]]
        for mode in modes:
            with self.assertRaisesRegex(AssertionError, "'CronJobs' matches no"):
                self.target.report(*mode, "--exclude", "CronJobs")

    def test_the_endpoints_need_their_own_permission(self) -> None:
        rules = [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["get", "create"]}, {"nonResourceURLs": ["*"], "verbs": ["*"]}]
        grant = {"roleRef": {"kind": "ClusterRole", "name": "creator"}, "subjects": [{"kind": "User", "name": "creator"}]}
        self.target.send("POST", f"{RBAC}/clusterroles", {"metadata": {"name": "creator"}, "rules": rules})
        self.target.send("POST", f"{RBAC}/clusterrolebindings", {"metadata": {"name": "creator"}, **grant})

        for step in "inspect", "write":
            body = {"object": manifest("v1", "Namespace", "denied")}
            self.assertEqual(self.target.request("POST", f"/import/{step}", body, {"Impersonate-User": "creator"})[0], 403)


if __name__ == "__main__":
    unittest.main()
