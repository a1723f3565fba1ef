//! Each test has manifests with `VALUE` in one place, a value that is a mistake, and one that is not.

use trireme_model::kinds::Kinds;

use crate::{Finding, LoadOptions, Manifests, Scenario, Source, Suppression};

const CONTAINER: &str = "{name: app, image: app, ports: [{name: http, containerPort: 8080}, {name: grpc, containerPort: 9090}]}";
const PORTS: &str = "ports: [{port: 80, targetPort: 8080}]";

/// Returns a document of a built-in kind, with these top-level fields.
fn document(kind: &str, name: &str, fields: &str) -> String {
    let kinds = Kinds::built_in();
    let known = kinds.all().iter().find(|known| known.kind() == kind);
    let version = known.unwrap().stored().api_version();
    format!("---\n{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, {fields}}}\n")
}

fn object(kind: &str, name: &str, spec: &str) -> String {
    document(kind, name, &format!("spec: {{{spec}}}"))
}

/// Returns a workload whose pods have the label `app: NAME`. Their default container is [`CONTAINER`].
fn workload(kind: &str, name: &str, spec: &str, pod_spec: &str) -> String {
    let pod_spec = match pod_spec.contains("containers:") {
        true => pod_spec.into(),
        false => format!("containers: [{CONTAINER}], {pod_spec}"),
    };
    let labels = format!("{{app: {name}}}");
    let template = format!("{{metadata: {{labels: {labels}}}, spec: {{{pod_spec}}}}}");
    let spec = format!("selector: {{matchLabels: {labels}}}, template: {template}, {spec}");
    object(kind, name, &spec)
}

fn deployment(name: &str, pod_spec: &str) -> String {
    workload("Deployment", name, "", pod_spec)
}

/// Returns the Deployment `web`, whose only container has these fields.
fn with_container(fields: &str) -> String {
    deployment("web", &format!("containers: [{{name: app, {fields}}}]"))
}

fn service(name: &str, spec: &str) -> String {
    let spec = format!("selector: {{app: {name}}}, {spec}");
    object("Service", name, &spec)
}

fn web() -> String {
    deployment("web", "") + &service("web", PORTS)
}

fn job(annotations: &str, pod_spec: &str) -> String {
    let name = format!("job, annotations: {{{annotations}}}");
    let spec = format!("template: {{metadata: {{labels: {{app: job}}}}, spec: {{{pod_spec}}}}}");
    object("Job", &name, &spec)
}

fn load(template: &str, value: &str) -> (Manifests, Scenario) {
    let text = template.replace("VALUE", value);
    let sources = Source::parse("app.yaml", text.as_bytes(), drop).unwrap();
    let mut manifests = Manifests::new(sources, None).unwrap();
    let options = LoadOptions::default();
    let scenario = Scenario::load("scenario.yaml", b"{}", &mut manifests, options).unwrap();
    (manifests, scenario)
}

/// Returns the mistakes and the assumptions.
fn findings(template: &str, value: &str) -> Vec<Finding> {
    let (manifests, _) = load(template, value);
    manifests.findings.0
}

fn mistakes(template: &str, value: &str) -> Vec<Finding> {
    let (manifests, _) = load(template, value);
    manifests.findings.mistakes().collect()
}

fn has_field(findings: &[Finding], field: &str) -> bool {
    findings
        .iter()
        .any(|finding| finding.field.ends_with(field))
}

#[track_caller]
fn assert_mistake(template: &str, wrong: &str, right: &str, field: &str) {
    let found = mistakes(template, wrong);
    assert!(has_field(&found, field), "{found:?}");
    assert_eq!(mistakes(template, right), []);
}

#[test]
fn a_pre_install_hook_cannot_use_the_objects_of_its_release() {
    let config = document("ConfigMap", "settings", "");
    for (setting, field) in [
        (
            "envFrom: [{configMapRef: {name: settings}}]",
            "configMapRef.name",
        ),
        ("env: [{name: DB_HOST, value: web}]", "metadata.annotations"),
    ] {
        let pod_spec = format!("containers: [{{name: job, image: job, {setting}}}]");
        let manifests = web() + &config + &job("helm.sh/hook: VALUE", &pod_spec);
        assert_mistake(&manifests, "pre-install", "post-install", field);
    }
}

#[test]
fn a_service_account_outside_the_input_is_not_part_of_the_release() {
    let pod_spec = format!("serviceAccountName: migration, containers: [{CONTAINER}]");
    let manifests = web() + &job("helm.sh/hook: pre-install", &pod_spec) + "VALUE";
    let is_too_early = |objects: &str| {
        let mut found = mistakes(&manifests, objects).into_iter();
        found.any(|mistake| mistake.explanation.contains("after this hook"))
    };
    assert!(is_too_early(&document("ServiceAccount", "migration", "")));
    assert!(!is_too_early(""));
}

#[test]
fn a_controller_that_uses_recreate_is_a_single_writer() {
    let account = "serviceAccountName: operator";
    let controller = workload("Deployment", "operator", "strategy: {type: VALUE}", account);
    let subjects = "subjects: [{kind: ServiceAccount, name: operator}]";
    let binding = document("RoleBinding", "operator", subjects);
    let is_single_writer = |objects: &str, strategy: &str| {
        let (_, scenario) = load(&(controller.clone() + objects), strategy);
        scenario.application("operator").single_writer
    };
    assert!(is_single_writer(&binding, "Recreate"));
    assert!(!is_single_writer(&binding, "RollingUpdate"));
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
    let spec = "replicas: 3, serviceName: etcd, podManagementPolicy: Parallel";
    let headless = format!("{PORTS}, clusterIP: None, publishNotReadyAddresses: true");
    let manifests = workload("StatefulSet", "etcd", spec, pod_spec) + &service("etcd", &headless);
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
    let manifests = deployment("db", pod_spec);
    assert_mistake(&manifests, "", "{name: data}", "volumeMounts");
}

fn budget(name: &str, selector: &str) -> String {
    let spec = format!("maxUnavailable: 1, selector: {{{selector}}}");
    object("PodDisruptionBudget", name, &spec)
}

#[test]
fn a_budget_must_not_include_the_pods_of_a_job() {
    let job = job("", &format!("containers: [{CONTAINER}]"));
    let manifests = web() + &job + &budget("web", "VALUE");
    assert_mistake(&manifests, "", "matchLabels: {app: web}", "spec.selector");
}

#[test]
fn a_budget_without_pods_is_a_mistake_only_if_a_workload_lacks_one() {
    let unused = budget("webhook", "matchLabels: {app: disabled}");
    let manifests = web() + &budget("web", "matchLabels: {app: VALUE}") + &unused;
    assert_mistake(&manifests, "other", "web", "spec.selector");
}

#[test]
fn a_claim_needs_the_class_of_the_volume_that_it_names() {
    let class = "storageClassName: manual";
    let volume = object("PersistentVolume", "disk", class);
    let claim = object("PersistentVolumeClaim", "data", "volumeName: disk, VALUE");
    let manifests = web() + &volume + &claim;
    for wrong in ["storageClassName: fast", ""] {
        assert_mistake(&manifests, wrong, class, "storageClassName");
    }
}

#[test]
fn a_dependency_needs_replicas() {
    let manifests = with_container("image: app, env: [{name: API_URL, value: 'http://api'}]")
        + &workload("Deployment", "api", "replicas: VALUE", "")
        + &service("api", PORTS);
    assert_mistake(&manifests, "0", "1", "spec.replicas");
}

#[test]
fn a_service_may_select_the_pods_of_a_controller_that_is_not_simulated() {
    let template = "template: {metadata: {labels: {app: VALUE}}}";
    let manifests =
        web() + &object("ReplicationController", "old", template) + &service("old", PORTS);
    assert_mistake(&manifests, "other", "old", "spec.selector");
}

#[test]
fn an_operator_may_create_pods_with_other_labels() {
    let crd = object("CustomResourceDefinition", "a.example.com", "");
    let spec = format!("selector: {{VALUE: engine}}, {PORTS}");
    let manifests = web() + &crd + &object("Service", "engines", &spec);
    assert_mistake(&manifests, "app", "component", "spec.selector");
}

#[test]
fn the_last_size_of_the_heap_counts() {
    for settings in [
        "args: [-Xmx4g, -Xmx8m]",
        "args: [-Xmx8m], env: [{name: JAVA_TOOL_OPTIONS, value: -Xmx4g}]",
    ] {
        let (_, scenario) = load(&with_container("image: app, VALUE"), settings);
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
    let manifests = with_container("image: app, envFrom: [{configMapRef: {name: gone}}, VALUE]");
    let accepted = [Suppression::of(&mistakes(&manifests, "")[0], "known")];
    for (second_use, is_accepted) in [("", true), ("{configMapRef: {name: gone}}", false)] {
        let mut finding = mistakes(&manifests, second_use).remove(0);
        finding.apply(&accepted);
        assert_eq!(finding.suppressed.is_some(), is_accepted);
    }
}

#[test]
fn a_container_needs_its_image_its_files_and_room_beside_its_heap() {
    let config = document("ConfigMap", "files", "data: {run.sh: ''}");
    let with_files = |fields: &str| {
        let volumes = "volumes: [{name: files, configMap: {name: files}}]";
        let pod_spec = format!("containers: [{{name: app, image: app, {fields}}}], {volumes}");
        deployment("web", &pod_spec) + &config
    };
    assert_mistake(&with_container("image: 'app:VALUE'"), "", "1", "image");

    let directory = "command: [/app/VALUE], volumeMounts: [{name: files, mountPath: /app}]";
    assert_mistake(&with_files(directory), "server", "run.sh", "mountPath");

    let file = "volumeMounts: [{name: files, mountPath: /run.sh, subPath: VALUE}]";
    assert_mistake(&with_files(file), "run", "run.sh", "subPath");

    let heap = "image: app, args: [-Xmx1g], resources: {limits: {memory: VALUE}}";
    assert_mistake(&with_container(heap), "1Gi", "2Gi", "memory");
}

#[test]
fn gateways_and_management_endpoints_have_undeclared_ports() {
    let gateway = "containers: [{name: VALUE, image: auto, ports: [{containerPort: 15090}]}]";
    let manifests = deployment("web", gateway) + &service("web", PORTS);
    assert_mistake(&manifests, "app", "istio-proxy", "targetPort");

    let manifests = with_container(
        "image: app, ports: [{containerPort: 8080}], readinessProbe: {httpGet: {port: 8081, path: VALUE}}",
    );
    assert_mistake(&manifests, "/", "/actuator/health", "httpGet.port");

    let switched = "image: app, args: [-Dhealth.enable=VALUE], ports: [{containerPort: 8080}],
      livenessProbe: {httpGet: {port: 8081}}";
    assert_mistake(&with_container(switched), "false", "true", "httpGet.port");

    let probed = "image: app, ports: [{containerPort: 53}],
      livenessProbe: {tcpSocket: {port: 8080}}, readinessProbe: {tcpSocket: {port: VALUE}}";
    assert_mistake(&with_container(probed), "53", "8181", "tcpSocket.port");
}

#[test]
fn a_webhook_that_fails_closed_needs_its_service() {
    let webhooks = "webhooks: [{name: a.example.com, clientConfig: {service: {namespace: default, name: VALUE, port: 80}}}]";
    let manifests = web() + &document("ValidatingWebhookConfiguration", "check", webhooks);
    assert_mistake(&manifests, "wbe", "web", "service.name");
}

#[test]
fn an_init_container_must_exit() {
    let init = "initContainers: [{name: init, image: init, command: [sleep, infinity], VALUE}]";
    let manifests = deployment("web", init);
    assert_mistake(&manifests, "", "restartPolicy: Always", "restartPolicy");
}

#[test]
fn an_empty_rule_must_not_deny() {
    let policy = object("AuthorizationPolicy", "all", "action: VALUE, rules: [{}]");
    assert_mistake(&(web() + &policy), "DENY", "ALLOW", "spec.rules");
}

#[test]
fn the_proxy_of_a_job_must_exit() {
    let proxy = "{name: sql, image: cloud-sql-proxy, args: [VALUE]}";
    let job = job("", &format!("containers: [{CONTAINER}, {proxy}]"));
    assert_mistake(&(web() + &job), "", "--quitquitquit", "containers[1]");
}

#[test]
fn istio_policies_need_the_port_of_the_pod() {
    let spec = "rules: [{to: [{operation: {ports: ['VALUE']}}]}]";
    let manifests = web() + &object("AuthorizationPolicy", "web", spec);
    assert_mistake(&manifests, "80", "8080", "operation.ports");

    let spec = "portLevelMtls: {VALUE: {mode: DISABLE}}";
    let manifests = web() + &object("PeerAuthentication", "web", spec);
    assert_mistake(&manifests, "80", "8080", "portLevelMtls");
}

#[test]
fn every_rule_of_a_virtual_service_must_be_reachable() {
    let route = |name: &str, host: &str, prefix: &str| {
        let to_web = "route: [{destination: {host: web}}]";
        let spec = format!(
            "hosts: [{host}], http: [{{match: [{{uri: {{prefix: {prefix}}}}}], {to_web}}}, {{{to_web}}}]"
        );
        object("VirtualService", name, &spec)
    };
    let one_route = web() + &route("a", "web", "VALUE");
    assert_mistake(&one_route, "/", "/api", "http[0].match");

    let two_routes = web() + &route("a", "web", "/a") + &route("b", "VALUE", "/b");
    assert_mistake(&two_routes, "web", "example.com", "spec.hosts");
}

#[test]
fn further_ports_of_a_service_must_match_the_declared_ones() {
    for (field, wrong, right) in [("targetPort", "grcp", "grpc"), ("protocol", "UDP", "TCP")] {
        let second = format!("{{name: grpc, port: 9090, {field}: VALUE}}");
        let ports = format!("ports: [{{name: http, port: 8080}}, {second}]");
        let manifests = deployment("web", "") + &service("web", &ports);
        assert_mistake(&manifests, wrong, right, &format!("ports[1].{field}"));
    }
}

#[test]
fn a_service_needs_pods() {
    let manifests = workload("StatefulSet", "web", "replicas: VALUE", "") + &service("web", PORTS);
    assert_mistake(&manifests, "0", "1", "spec.replicas");

    let primary = format!("selector: {{app: web, VALUE: primary}}, {PORTS}");
    let manifests = workload("StatefulSet", "web", "", "") + &object("Service", "web", &primary);
    assert_mistake(&manifests, "tier", "role", "spec.selector");
}

#[test]
fn a_variable_cannot_refer_to_a_later_one() {
    let manifests = with_container("env: [{name: A}, {name: B, value: $(VALUE)}, {name: C}]");
    assert_mistake(&manifests, "C", "A", "env[1].value");
}

#[test]
fn a_workload_can_have_only_one_autoscaler() {
    let autoscaler = |name, target: &str| {
        let spec = format!("maxReplicas: 2, scaleTargetRef: {{kind: Deployment, name: {target}}}");
        object("HorizontalPodAutoscaler", name, &spec)
    };
    let manifests =
        web() + &deployment("api", "") + &autoscaler("a", "web") + &autoscaler("b", "VALUE");
    assert_mistake(&manifests, "web", "api", "scaleTargetRef.name");
}

#[test]
fn an_assumption_about_another_value_is_a_new_one() {
    let init = "initContainers: [{name: init, args: [db-VALUE.data.svc]}]";
    for template in [
        deployment("web", "nodeSelector: {pool: pool-VALUE}"),
        deployment("web", init),
        with_container("") + &service("web", "ports: [{port: 80, targetPort: VALUE}]"),
    ] {
        let accepted = findings(&template, "1");
        let is_new = |finding: &Finding| !accepted.iter().any(|old| old.has_same_identity(finding));
        assert!(findings(&template, "2").iter().any(is_new), "{template}");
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
        let fields = format!("ports: [{{containerPort: 8080}}], {setting}");
        let manifests = with_container(&fields) + &service("web", PORTS);
        assert_mistake(&manifests, "127.0.0.1", "0.0.0.0", field);
    }
}

#[test]
fn the_mesh_must_not_parse_a_database_protocol_as_http() {
    let manifests = deployment("db", "containers: [{name: db}]")
        + &service("db", "ports: [{name: VALUE, port: 3306}]")
        + &object("PeerAuthentication", "default", "");
    assert_mistake(&manifests, "http-db", "tcp-db", "ports[0].name");
}

#[test]
fn the_port_of_a_service_for_one_member_is_checked() {
    let spec = "selector: {statefulset.kubernetes.io/pod-name: db-0}, ports: [{port: 80, targetPort: VALUE}]";
    let manifests = workload("StatefulSet", "db", "", "") + &object("Service", "db-0", spec);
    assert_mistake(&manifests, "web", "http", "targetPort");
}

#[test]
fn an_affinity_to_other_pods_does_not_spread_replicas() {
    let term = "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: VALUE}}}";
    let affinity =
        format!("podAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: [{term}]}}");
    let pod_spec = format!("affinity: {{{affinity}}}");
    let template =
        workload("Deployment", "web", "replicas: 2", &pod_spec) + &deployment("cache", "");
    assert!(has_field(&findings(&template, "cache"), "podAntiAffinity"));
    assert!(!has_field(&findings(&template, "web"), "podAntiAffinity"));
}

#[test]
fn a_policy_in_the_root_namespace_selects_pods_everywhere() {
    let spec = "selector: {matchLabels: {app: web}}";
    let policy = object("PeerAuthentication", "web, namespace: VALUE", spec);
    let template = web().replace("{name: web}", "{name: web, namespace: shop}") + &policy;
    let is_unmatched = |namespace| has_field(&findings(&template, namespace), "spec.selector");
    assert!(is_unmatched("other"));
    assert!(!is_unmatched("istio-system"));
}
