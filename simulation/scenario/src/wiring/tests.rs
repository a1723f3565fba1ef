//! Each test has manifests with `VALUE` in one place, a value that is a mistake, and one that is not.

use crate::{Finding, LoadOptions, Manifests, Scenario, Source, Suppression};

const CONTAINER: &str = "{name: app, image: app, ports: [{name: http, containerPort: 8080}, {name: grpc, containerPort: 9090}]}";
const PORTS: &str = "ports: [{port: 80, targetPort: 8080}]";

fn object(api_version: &str, kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}\n"
    )
}

fn workload(kind: &str, name: &str, spec: &str, pod_spec: &str) -> String {
    let labels = format!("{{app: {name}}}");
    let template = format!("{{metadata: {{labels: {labels}}}, spec: {{{pod_spec}}}}}");
    object(
        "apps/v1",
        kind,
        name,
        &format!("selector: {{matchLabels: {labels}}}, template: {template}, {spec}"),
    )
}

fn deployment(name: &str, pod_spec: &str) -> String {
    workload(
        "Deployment",
        name,
        "",
        &format!("containers: [{CONTAINER}], {pod_spec}"),
    )
}

fn service(name: &str, spec: &str) -> String {
    object(
        "v1",
        "Service",
        name,
        &format!("selector: {{app: {name}}}, {spec}"),
    )
}

fn web() -> String {
    deployment("web", "") + &service("web", PORTS)
}

fn job(annotations: &str, containers: &str) -> String {
    let spec = format!(
        "template: {{metadata: {{labels: {{app: job}}}}, spec: {{containers: [{containers}]}}}}"
    );
    object(
        "batch/v1",
        "Job",
        &format!("job, annotations: {{{annotations}}}"),
        &spec,
    )
}

fn load(template: &str, value: &str) -> Manifests {
    let (manifests, _) = load_with_scenario(template, value);
    manifests
}

fn load_with_scenario(template: &str, value: &str) -> (Manifests, Scenario) {
    let text = template.replace("VALUE", value);
    let mut manifests = Manifests::new(
        Source::parse("app.yaml", text.as_bytes(), drop).unwrap(),
        None,
    )
    .unwrap();
    let scenario = Scenario::load(
        "scenario.yaml",
        b"{}",
        &mut manifests,
        LoadOptions::default(),
    )
    .unwrap();
    (manifests, scenario)
}

#[track_caller]
fn assert_mistake(template: &str, wrong: &str, right: &str, field: &str) {
    let mistakes = |value| Vec::from_iter(load(template, value).findings.mistakes());
    let found = mistakes(wrong);
    assert!(
        found.iter().any(|mistake| mistake.field.ends_with(field)),
        "{found:?}"
    );
    assert_eq!(mistakes(right), []);
}

#[test]
fn a_pre_install_hook_cannot_use_the_objects_of_its_release() {
    let config = "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}\n";
    for (setting, field) in [
        (
            "envFrom: [{configMapRef: {name: settings}}]",
            "configMapRef.name",
        ),
        ("env: [{name: DB_HOST, value: web}]", "metadata.annotations"),
    ] {
        let hook = job(
            "helm.sh/hook: VALUE",
            &format!("{{name: job, image: job, {setting}}}"),
        );
        assert_mistake(
            &(web() + config + &hook),
            "pre-install",
            "post-install",
            field,
        );
    }
}

#[test]
fn a_service_account_outside_the_input_is_not_part_of_the_release() {
    let hook = job("helm.sh/hook: pre-install", CONTAINER)
        .replace("containers:", "serviceAccountName: migration, containers:");
    let account = "---\n{apiVersion: v1, kind: ServiceAccount, metadata: {name: migration}}\n";
    let is_too_early = |objects: &str| {
        let manifests = load(&(web() + &hook + "VALUE"), objects);
        let mut mistakes = manifests.findings.mistakes();
        mistakes.any(|mistake| mistake.explanation.contains("after this hook"))
    };
    assert!(is_too_early(account));
    assert!(!is_too_early(""));
}

#[test]
fn a_controller_that_uses_recreate_is_a_single_writer() {
    let pod_spec = format!("serviceAccountName: operator, containers: [{CONTAINER}]");
    let controller = workload(
        "Deployment",
        "operator",
        "strategy: {type: VALUE}",
        &pod_spec,
    );
    let binding = "---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: operator}
subjects: [{kind: ServiceAccount, name: operator}]
";
    let is_single_writer = |objects: &str, strategy: &str| {
        let (_, scenario) = load_with_scenario(&(controller.clone() + objects), strategy);
        scenario.application("operator").single_writer
    };
    assert!(is_single_writer(binding, "Recreate"));
    assert!(!is_single_writer(binding, "RollingUpdate"));
    assert!(!is_single_writer("", "Recreate"));
}

#[test]
fn init_containers_cannot_wait_for_each_other() {
    let waiting = |name: &str, awaited: &str| {
        let init = format!(
            "initContainers: [{{name: wait, args: ['until nc -z {awaited} 80; do sleep 1; done']}}]"
        );
        deployment(name, &init) + &service(name, PORTS)
    };
    let manifests = web() + &waiting("a", "b") + &waiting("b", "VALUE");
    assert_mistake(&manifests, "a", "web", "initContainers[0]");
}

#[test]
fn members_must_start_and_resolve_each_other_without_a_quorum() {
    let pod_spec = "containers: [{name: etcd, image: etcd, args: [etcd-0.etcd], readinessProbe: {httpGet: {path: /health, port: 8080}}}]";
    let manifests = workload(
        "StatefulSet",
        "etcd",
        "replicas: 3, serviceName: etcd, podManagementPolicy: Parallel",
        pod_spec,
    ) + &service(
        "etcd",
        &format!("{PORTS}, clusterIP: None, publishNotReadyAddresses: true"),
    );
    for (field, wrong, right) in [
        ("serviceName", "peers", "etcd"),
        ("podManagementPolicy", "OrderedReady", "Parallel"),
        ("publishNotReadyAddresses", "false", "true"),
    ] {
        let template = manifests.replace(&format!("{field}: {right}"), &format!("{field}: VALUE"));
        assert_mistake(&template, wrong, right, field);
    }
}

#[test]
fn a_database_must_mount_its_volume() {
    let pod_spec = "containers: [{name: db, image: postgres, volumeMounts: [VALUE]}], volumes: [{name: data, hostPath: {path: /data}}]";
    assert_mistake(
        &workload("Deployment", "db", "", pod_spec),
        "",
        "{name: data}",
        "volumeMounts",
    );
}

#[test]
fn a_budget_must_not_include_the_pods_of_a_job() {
    let budget = object(
        "policy/v1",
        "PodDisruptionBudget",
        "web",
        "maxUnavailable: 1, selector: {VALUE}",
    );
    assert_mistake(
        &(web() + &job("", CONTAINER) + &budget),
        "",
        "matchLabels: {app: web}",
        "spec.selector",
    );
}

#[test]
fn a_budget_without_pods_is_a_mistake_only_if_a_workload_lacks_one() {
    let budget = |name, app| {
        let spec = format!("maxUnavailable: 1, selector: {{matchLabels: {{app: {app}}}}}");
        object("policy/v1", "PodDisruptionBudget", name, &spec)
    };
    let manifests = web() + &budget("web", "VALUE") + &budget("webhook", "disabled");
    assert_mistake(&manifests, "other", "web", "spec.selector");
}

#[test]
fn a_claim_needs_the_class_of_the_volume_that_it_names() {
    let volume = object("v1", "PersistentVolume", "disk", "storageClassName: manual");
    let claim = object(
        "v1",
        "PersistentVolumeClaim",
        "data",
        "volumeName: disk, VALUE",
    );
    for wrong in ["storageClassName: fast", ""] {
        let manifests = web() + &volume + &claim;
        assert_mistake(
            &manifests,
            wrong,
            "storageClassName: manual",
            "storageClassName",
        );
    }
}

#[test]
fn a_dependency_needs_replicas() {
    let client =
        "containers: [{name: app, image: app, env: [{name: API_URL, value: 'http://api'}]}]";
    let server = format!("containers: [{CONTAINER}]");
    let manifests = workload("Deployment", "web", "", client)
        + &workload("Deployment", "api", "replicas: VALUE", &server)
        + &service("api", PORTS);
    assert_mistake(&manifests, "0", "1", "spec.replicas");
}

#[test]
fn an_operator_may_create_pods_with_other_labels() {
    let crd = object(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "a.example.com",
        "",
    );
    let engines = object(
        "v1",
        "Service",
        "engines",
        &format!("selector: {{VALUE: engine}}, {PORTS}"),
    );
    assert_mistake(
        &(web() + &crd + &engines),
        "app",
        "component",
        "spec.selector",
    );
}

#[test]
fn the_last_size_of_the_heap_counts() {
    for settings in [
        "args: [-Xmx4g, -Xmx8m]",
        "args: [-Xmx8m], env: [{name: JAVA_TOOL_OPTIONS, value: -Xmx4g}]",
    ] {
        let manifests = workload(
            "Deployment",
            "web",
            "",
            "containers: [{name: app, image: app, VALUE}]",
        );
        let (_, scenario) = load_with_scenario(&manifests, settings);
        assert_eq!(scenario.application("web").memory.to_string(), "8Mi");
    }
}

#[test]
fn a_misspelled_api_group_is_rejected() {
    let text = web().replace("apps/v1", "app/v1");
    let error = Source::parse("app.yaml", text.as_bytes(), drop).unwrap_err();
    assert!(error.to_string().contains("app/v1 has no kind"), "{error}");
}

#[test]
fn a_baseline_does_not_accept_a_second_use_of_a_wrong_reference() {
    let pod_spec =
        "containers: [{name: app, image: app, envFrom: [{configMapRef: {name: gone}}, VALUE]}]";
    let manifests = workload("Deployment", "web", "", pod_spec);
    let mistakes = |value| Vec::from_iter(load(&manifests, value).findings.mistakes());
    let accepted = [Suppression::of(&mistakes("")[0], "known")];
    for (second_use, is_accepted) in [("", true), ("{configMapRef: {name: gone}}", false)] {
        let mut finding = mistakes(second_use).remove(0);
        finding.apply(&accepted);
        assert_eq!(finding.suppressed.is_some(), is_accepted);
    }
}

#[test]
fn a_container_needs_its_image_its_files_and_room_beside_its_heap() {
    let config =
        "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: files}, data: {run.sh: ''}}\n";
    for (settings, wrong, right, field) in [
        ("image: 'app:VALUE'", "", "1", "image"),
        (
            "image: app, command: [/app/VALUE], volumeMounts: [{name: files, mountPath: /app}]",
            "server",
            "run.sh",
            "mountPath",
        ),
        (
            "image: app, volumeMounts: [{name: files, mountPath: /run.sh, subPath: VALUE}]",
            "run",
            "run.sh",
            "subPath",
        ),
        (
            "image: app, args: [-Xmx1g], resources: {limits: {memory: VALUE}}",
            "1Gi",
            "2Gi",
            "memory",
        ),
    ] {
        let pod_spec = format!(
            "containers: [{{name: app, {settings}}}], volumes: [{{name: files, configMap: {{name: files}}}}]"
        );
        assert_mistake(
            &(workload("Deployment", "web", "", &pod_spec) + config),
            wrong,
            right,
            field,
        );
    }
}

#[test]
fn gateways_and_management_endpoints_have_undeclared_ports() {
    let gateway = "containers: [{name: VALUE, image: auto, ports: [{containerPort: 15090}]}]";
    let manifests = workload("Deployment", "web", "", gateway) + &service("web", PORTS);
    assert_mistake(&manifests, "app", "istio-proxy", "targetPort");

    let probed = "containers: [{name: app, image: app, ports: [{containerPort: 8080}], readinessProbe: {httpGet: {port: 8081, path: VALUE}}}]";
    assert_mistake(
        &workload("Deployment", "web", "", probed),
        "/",
        "/actuator/health",
        "httpGet.port",
    );

    let probed = "containers: [{name: app, image: app, ports: [{containerPort: 53}],
      livenessProbe: {tcpSocket: {port: 8080}}, readinessProbe: {tcpSocket: {port: VALUE}}}]";
    assert_mistake(
        &workload("Deployment", "web", "", probed),
        "53",
        "8181",
        "tcpSocket.port",
    );
}

#[test]
fn a_webhook_that_fails_closed_needs_its_service() {
    let webhook = "---\n{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: check},
      webhooks: [{name: a.example.com, clientConfig: {service: {namespace: default, name: VALUE, port: 80}}}]}";
    assert_mistake(&(web() + webhook), "wbe", "web", "service.name");
}

#[test]
fn an_init_container_must_exit() {
    let init = "initContainers: [{name: init, image: init, command: [sleep, infinity], VALUE}]";
    assert_mistake(
        &deployment("web", init),
        "",
        "restartPolicy: Always",
        "restartPolicy",
    );
}

#[test]
fn an_empty_rule_must_not_deny() {
    let policy = object(
        "security.istio.io/v1",
        "AuthorizationPolicy",
        "all",
        "action: VALUE, rules: [{}]",
    );
    assert_mistake(&(web() + &policy), "DENY", "ALLOW", "spec.rules");
}

#[test]
fn the_proxy_of_a_job_must_exit() {
    let job = job(
        "",
        &format!("{CONTAINER}, {{name: sql, image: cloud-sql-proxy, args: [VALUE]}}"),
    );
    assert_mistake(&(web() + &job), "", "--quitquitquit", "containers[1]");
}

#[test]
fn istio_policies_need_the_port_of_the_pod() {
    for (kind, spec, field) in [
        (
            "AuthorizationPolicy",
            "rules: [{to: [{operation: {ports: ['VALUE']}}]}]",
            "operation.ports",
        ),
        (
            "PeerAuthentication",
            "portLevelMtls: {VALUE: {mode: DISABLE}}",
            "portLevelMtls",
        ),
    ] {
        assert_mistake(
            &(web() + &object("security.istio.io/v1", kind, "web", spec)),
            "80",
            "8080",
            field,
        );
    }
}

#[test]
fn every_rule_of_a_virtual_service_must_be_reachable() {
    let route = |name: &str, host: &str, prefix: &str| {
        let to_web = "route: [{destination: {host: web}}]";
        let spec = format!(
            "hosts: [{host}], http: [{{match: [{{uri: {{prefix: {prefix}}}}}], {to_web}}}, {{{to_web}}}]"
        );
        object("networking.istio.io/v1", "VirtualService", name, &spec)
    };
    assert_mistake(
        &(web() + &route("a", "web", "VALUE")),
        "/",
        "/api",
        "http[0].match",
    );
    assert_mistake(
        &(web() + &route("a", "web", "/a") + &route("b", "VALUE", "/b")),
        "web",
        "example.com",
        "spec.hosts",
    );
}

#[test]
fn further_ports_of_a_service_must_match_the_declared_ones() {
    let with_port = |fields: &str| {
        let ports =
            format!("ports: [{{name: http, port: 8080}}, {{name: grpc, port: 9090, {fields}}}]");
        deployment("web", "") + &service("web", &ports)
    };
    assert_mistake(
        &with_port("targetPort: VALUE"),
        "grcp",
        "grpc",
        "ports[1].targetPort",
    );
    assert_mistake(
        &with_port("protocol: VALUE"),
        "UDP",
        "TCP",
        "ports[1].protocol",
    );
}

#[test]
fn a_service_needs_pods() {
    let set = |spec| {
        workload(
            "StatefulSet",
            "web",
            spec,
            &format!("containers: [{CONTAINER}]"),
        )
    };
    assert_mistake(
        &(set("replicas: VALUE") + &service("web", PORTS)),
        "0",
        "1",
        "spec.replicas",
    );

    let primary = object(
        "v1",
        "Service",
        "web",
        &format!("selector: {{app: web, VALUE: primary}}, {PORTS}"),
    );
    assert_mistake(&(set("") + &primary), "tier", "role", "spec.selector");
}

#[test]
fn a_variable_cannot_refer_to_a_later_one() {
    let pod_spec =
        "containers: [{name: app, env: [{name: A}, {name: B, value: $(VALUE)}, {name: C}]}]";
    assert_mistake(
        &workload("Deployment", "web", "", pod_spec),
        "C",
        "A",
        "env[1].value",
    );
}

#[test]
fn a_workload_can_have_only_one_autoscaler() {
    let autoscaler = |name, target: &str| {
        let spec = format!("maxReplicas: 2, scaleTargetRef: {{kind: Deployment, name: {target}}}");
        object("autoscaling/v2", "HorizontalPodAutoscaler", name, &spec)
    };
    let manifests =
        web() + &deployment("api", "") + &autoscaler("a", "web") + &autoscaler("b", "VALUE");
    assert_mistake(&manifests, "web", "api", "scaleTargetRef.name");
}

#[test]
fn an_assumption_about_another_value_is_a_new_one() {
    let without_ports = workload("Deployment", "web", "", "containers: [{name: app}]");
    for template in [
        deployment("web", "nodeSelector: {pool: pool-VALUE}"),
        deployment(
            "web",
            "initContainers: [{name: init, args: [db-VALUE.data.svc]}]",
        ),
        without_ports + &service("web", "ports: [{port: 80, targetPort: VALUE}]"),
    ] {
        let accepted = load(&template, "1").findings.0;
        let is_accepted = |finding: &Finding| {
            accepted
                .iter()
                .any(|entry| entry.finding.has_same_identity(finding))
        };
        let changed = load(&template, "2").findings.0;
        assert!(
            changed.iter().any(|entry| !is_accepted(&entry.finding)),
            "{template}"
        );
    }
}

#[test]
fn a_server_must_not_listen_only_on_loopback() {
    for (setting, field) in [
        ("args: [--host, VALUE]", "args"),
        (
            "env: [{name: LISTEN_ADDR, value: 'VALUE:8080'}]",
            "env[0].value",
        ),
    ] {
        let pod_spec =
            format!("containers: [{{name: app, ports: [{{containerPort: 8080}}], {setting}}}]");
        let manifests = workload("Deployment", "web", "", &pod_spec) + &service("web", PORTS);
        assert_mistake(&manifests, "127.0.0.1", "0.0.0.0", field);
    }
}

#[test]
fn the_mesh_must_not_parse_a_database_protocol_as_http() {
    let manifests = workload("Deployment", "db", "", "containers: [{name: db}]")
        + &service("db", "ports: [{name: VALUE, port: 3306}]")
        + &object("security.istio.io/v1", "PeerAuthentication", "default", "");
    assert_mistake(&manifests, "http-db", "tcp-db", "ports[0].name");
}

fn has_finding(template: &str, value: &str, field: &str) -> bool {
    let findings = load(template, value).findings.0;
    findings
        .iter()
        .any(|entry| entry.finding.field.ends_with(field))
}

#[test]
fn the_port_of_a_service_for_one_member_is_checked() {
    let set = workload(
        "StatefulSet",
        "db",
        "",
        &format!("containers: [{CONTAINER}]"),
    );
    let spec = "selector: {statefulset.kubernetes.io/pod-name: db-0}, ports: [{port: 80, targetPort: VALUE}]";
    assert_mistake(
        &(set + &object("v1", "Service", "db-0", spec)),
        "web",
        "http",
        "targetPort",
    );
}

#[test]
fn an_affinity_to_other_pods_does_not_spread_replicas() {
    let term = "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: VALUE}}}";
    let affinity =
        format!("podAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: [{term}]}}");
    let pod_spec = format!("containers: [{CONTAINER}], affinity: {{{affinity}}}");
    let template =
        workload("Deployment", "web", "replicas: 2", &pod_spec) + &deployment("cache", "");
    assert!(has_finding(&template, "cache", "podAntiAffinity"));
    assert!(!has_finding(&template, "web", "podAntiAffinity"));
}

#[test]
fn a_policy_in_the_root_namespace_selects_pods_everywhere() {
    let policy = object(
        "security.istio.io/v1",
        "PeerAuthentication",
        "web, namespace: VALUE",
        "selector: {matchLabels: {app: web}}",
    );
    let template = web().replace("{name: web}", "{name: web, namespace: shop}") + &policy;
    assert!(has_finding(&template, "other", "spec.selector"));
    assert!(!has_finding(&template, "istio-system", "spec.selector"));
}
