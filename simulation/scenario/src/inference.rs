//! Infers from the manifests those fields of an application's model that the scenario omits.

pub(crate) mod dependencies;

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_model::quantity::Quantity;

use crate::config::{self, Setting};
use crate::finding::StaticFindings;
use crate::manifests::{Budget, Container, Service, sleep_time, target_port};
use crate::scenario::KnownFields;
use crate::{Application, Bytes, Manifests, Millis, Rule, Scenario, Severity, Workload};

/// Parts of the names of images whose pods keep their own data, so that a second replica would have other data.
pub(crate) const DATABASE_IMAGES: [&str; 18] = [
    "mysql",
    "mariadb",
    "percona",
    "postgres",
    "postgresql",
    "postgis",
    "timescaledb",
    "pgvector",
    "mssql",
    "redis",
    "valkey",
    "mongo",
    "mongodb",
    "rabbitmq",
    "influxdb",
    "elasticsearch",
    "minio",
    "db",
];
/// Parts of the names of images that run a consensus protocol.
const QUORUM_IMAGES: [&str; 4] = ["etcd", "zookeeper", "consul", "cockroach"];
/// Parts of the names of images that only talk to a database.
const CLIENT_IMAGES: [&str; 11] = [
    "admin",
    "ui",
    "api",
    "client",
    "exporter",
    "operator",
    "proxy",
    "router",
    "express",
    "commander",
    "k8s",
];
/// The default ports of SQL Server, Oracle, MySQL, PostgreSQL, Redis and MongoDB.
pub(crate) const DATABASE_PORTS: [u16; 6] = [1433, 1521, 3306, 5432, 6379, 27017];
/// The flags that set the size of the heap of Java and Node.js, each with its default unit.
const HEAP_FLAGS: [(&str, u64); 3] = [("-Xmx", 1), ("-Xms", 1), ("--max-old-space-size=", 1 << 20)];
/// A lower number in an argument or a variable is rarely a port.
const LOWEST_MENTIONED_PORT: u16 = 80;
/// A longer sleep in a container's command keeps the container alive, and does not precede a server.
const MAX_STARTUP_SLEEP: Millis = Millis::from_secs(300);

/// Gives every workload, Job and CronJob a complete model. `written` is the scenario's `applications` section.
pub(crate) fn fill(
    scenario: &mut Scenario,
    written: &Value,
    manifests: &Manifests,
    findings: &mut StaticFindings,
) {
    let shared_config = dependencies::shared_config_maps(manifests);
    for workload in manifests.pod_owners() {
        let is_omitted = |field: &str| written[&workload.id][field].is_null();
        let application = scenario
            .applications
            .entry(workload.id.clone())
            .or_default();
        let settings = config::settings(manifests, &workload);

        if is_omitted("container") {
            application.container = main_container(manifests, &workload).into();
        }
        let main = workload.container(&application.container);
        let sleep = sleep_time(main.arguments());
        if is_omitted("startup") && sleep <= MAX_STARTUP_SLEEP && !workload.is_batch() {
            application.startup = application.startup + sleep;
        }
        application.known = KnownFields {
            startup: !is_omitted("startup")
                || application.startup != Application::default().startup,
            shutdown: !is_omitted("shutdown"),
            quorum: !is_omitted("quorum") || has_image(&main, &QUORUM_IMAGES),
        };
        if is_omitted("runtime") && workload.is_batch() {
            application.runtime = sleep;
        }
        if is_omitted("ports") {
            application.ports = listening_ports(manifests, &workload, &settings);
            add_health_ports(&workload, &settings, &mut application.ports, findings);
        }
        if is_omitted("memory")
            && let Some(heap) = heap_size(&main, &settings)
        {
            application.memory = Bytes(heap).clamp(application.memory, Bytes::MAX);
            check_heap_margin(&workload, &main, heap, findings);
        }
        if workload.is_batch() {
            continue;
        }

        if is_omitted("dependencies") {
            application.dependencies =
                dependencies::find(manifests, &workload, &shared_config, findings);
        }
        if is_omitted("quorum") {
            infer_quorum(manifests, &workload, application, findings);
        }
        if is_omitted("singleWriter") {
            application.single_writer = is_single_writer(manifests, &workload, &main);
        }
    }
}

/// Returns the name of the container that declares the port of the workload's Service, or else of the first one.
fn main_container<'a>(manifests: &Manifests, workload: &Workload<'a>) -> &'a str {
    let service_port = manifests.port_of(workload);
    let main = workload
        .app_containers()
        .filter(|container| container.name() != PROXY_CONTAINER)
        .min_by_key(|container| {
            container
                .ports()
                .all(|port| Some(port.into()) != service_port)
        });
    main.map_or("", |container| container.name())
}

/// Returns the declared ports, and the undeclared ones for which the manifests have other evidence.
fn listening_ports(
    manifests: &Manifests,
    workload: &Workload,
    settings: &[Setting],
) -> BTreeSet<u16> {
    let mut ports: BTreeSet<u16> = workload.ports().collect();
    if ports.is_empty() {
        return ports;
    }

    let mut probed = BTreeSet::new();
    for container in workload.containers() {
        let numbers = container.probed_ports();
        // The pods of a snapshot run, so their probes pass.
        if manifests.snapshot_of.is_some() || container.ports().next().is_none() {
            ports.extend(numbers);
        } else {
            probed.extend(numbers);
        }
    }

    let targeted = targeted_ports(manifests, workload);
    // The proxy of an Istio gateway opens the ports of its Service.
    if workload
        .app_containers()
        .all(|container| container.name() == PROXY_CONTAINER)
    {
        ports.extend(&targeted);
    }
    let mentioned = mentioned_ports(settings);
    ports.extend(probed.intersection(&targeted));
    ports.extend(
        probed
            .union(&targeted)
            .filter(|port| mentioned.contains(port)),
    );
    ports
}

fn targeted_ports(manifests: &Manifests, workload: &Workload) -> BTreeSet<u16> {
    let services = manifests.services_of(workload);
    services
        .iter()
        .flat_map(Service::ports)
        .filter_map(|port| workload.resolve_port(&target_port(port)))
        .collect()
}

/// Returns the numbers in the settings that can be ports of the pod itself.
fn mentioned_ports(settings: &[Setting]) -> BTreeSet<u16> {
    settings
        .iter()
        .filter(|setting| !dependencies::is_remote_url(setting.value))
        .flat_map(|setting| {
            setting
                .value
                .split(|character: char| !character.is_ascii_alphanumeric())
        })
        .filter_map(|word| word.parse().ok())
        .collect()
}

impl Manifests {
    /// Returns the ports on which a workload may listen, the most likely first.
    pub fn candidate_ports(&self, workload: &Workload) -> Vec<u16> {
        let mut ports = Vec::from_iter(targeted_ports(self, workload));
        for container in workload.containers() {
            ports.extend(container.ports().chain(container.probed_ports()));
        }
        let mentioned = mentioned_ports(&config::settings(self, workload));
        ports.extend(
            mentioned
                .into_iter()
                .filter(|port| *port >= LOWEST_MENTIONED_PORT),
        );
        ports
    }
}

/// Returns true for a setting such as `HEALTH_CHECK_ENABLED=true` or `--enable-health`.
fn enables_health_endpoint(setting: &Setting) -> bool {
    let text = format!("{}={}", setting.name, setting.value).to_lowercase();
    text.split_whitespace()
        .any(|word| word.contains("health") && word.contains("enable") && !word.contains("false"))
}

/// Adds the undeclared ports of a container that has several such probes, or a separate health endpoint. Health ports
/// often are not declared.
fn add_health_ports(
    workload: &Workload,
    settings: &[Setting],
    ports: &mut BTreeSet<u16>,
    findings: &mut StaticFindings,
) {
    if ports.is_empty() {
        return;
    }
    let is_enabled = settings.iter().any(enables_health_endpoint);
    for container in workload.containers() {
        let undeclared = container
            .probed_ports()
            .filter(|port| !ports.contains(port));
        if undeclared.count() < 2 && !container.has_management_probe() && !is_enabled {
            continue;
        }
        for probe in container.probe_ports() {
            if let Some(port) = container.resolve_port(&probe.port)
                && ports.insert(port)
            {
                findings
                    .assumption(workload.object, &probe.field)
                    .because(format!(
                        "Port {port} is not declared, and is assumed to be open for health checks."
                    ))
                    .suggest("Correct it, or declare the port in the container's ports.");
            }
        }
    }
}

/// Returns the largest heap that the container's arguments and environment allow.
fn heap_size(container: &Container, settings: &[Setting]) -> Option<u64> {
    let parse = |word: &str, (flag, default_unit): (&str, u64)| {
        let size = word.strip_prefix(flag)?;
        let unit = match size.chars().last()?.to_ascii_lowercase() {
            'k' => 1 << 10,
            'm' => 1 << 20,
            'g' => 1 << 30,
            _ => default_unit,
        };
        size.trim_end_matches(char::is_alphabetic)
            .parse::<u64>()
            .ok()?
            .checked_mul(unit)
    };
    let mut own: Vec<&Setting> = settings
        .iter()
        .filter(|setting| setting.field.starts_with(&container.path))
        .collect();

    // The last occurrence of a flag counts, and the command line comes after the runtime's own variables.
    own.sort_by_key(|setting| match setting.name {
        "JAVA_TOOL_OPTIONS" | "JDK_JAVA_OPTIONS" | "NODE_OPTIONS" => 0,
        "" => 2,
        _ => 1,
    });
    let words = own
        .iter()
        .flat_map(|setting| setting.value.split_whitespace());
    let last_size = |flag| words.clone().rev().find_map(|word| parse(word, flag));
    HEAP_FLAGS.into_iter().filter_map(last_size).max()
}

fn check_heap_margin(
    workload: &Workload,
    container: &Container,
    heap: u64,
    findings: &mut StaticFindings,
) {
    let limit = container
        .limit("memory")
        .and_then(|limit| Quantity::parse(limit).ok());
    if limit.is_some_and(|limit| limit.value() == heap.into()) {
        let field = container.field("resources.limits.memory");
        findings
            .mistake(Rule::OomKill, workload.object, &field)
            .with_severity(Severity::Warning)
            .because("The heap may grow to the whole limit, so the container is killed before the heap is full.")
            .suggest("Leave room for the runtime's own memory.");
    }
}

pub(crate) fn contains_any(text: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| text.contains(part))
}

pub(crate) fn has_image(container: &Container, names: &[&str]) -> bool {
    let parts: Vec<&str> = container.image_name().split(['-', '_']).collect();
    parts.iter().any(|part| names.contains(part))
        && !parts.iter().any(|part| CLIENT_IMAGES.contains(part))
}

fn infer_quorum(
    manifests: &Manifests,
    workload: &Workload,
    application: &mut Application,
    findings: &mut StaticFindings,
) {
    let replicas = workload.replicas();
    if !workload.is_stateful_set() || replicas < 2 || manifests.autoscaler_of(workload).is_some() {
        return;
    }

    let majority = replicas / 2 + 1;
    let keeps_majority =
        |budget: &Budget| (majority..replicas).contains(&required_by_budget(*budget, replicas));
    let source = if has_image(&workload.container(&application.container), &QUORUM_IMAGES) {
        "image"
    } else if replicas % 2 == 1 && manifests.budgets_of(workload).iter().any(keeps_majority) {
        "disruption budget"
    } else {
        return;
    };

    application.quorum = majority;
    let field = format!("applications.{}.quorum", workload.id);
    findings
        .assumption(workload.object, &field)
        .because(format!(
            "Because of its {source}, the workload is assumed to need a quorum of {majority}."
        ))
        .suggest("Set its quorum in the scenario; 0 means none.");
}

/// Returns the number of pods that a PodDisruptionBudget keeps ready.
pub(crate) fn required_by_budget(budget: Budget, replicas: u64) -> u64 {
    let scaled = |value: &Option<IntOrString>| match value.as_ref()? {
        IntOrString::Int(count) => u64::try_from(*count).ok(),
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%')?.parse().ok()?;
            Some(replicas.saturating_mul(percent).div_ceil(100))
        }
    };
    match scaled(&budget.spec.max_unavailable) {
        Some(unavailable) => replicas.saturating_sub(unavailable),
        None => scaled(&budget.spec.min_available).unwrap_or(0),
    }
}

fn is_single_writer(manifests: &Manifests, workload: &Workload, main: &Container) -> bool {
    let keeps_data = workload.is_stateful_set()
        || !manifests.claims_of(workload).is_empty()
        || has_image(main, &DATABASE_IMAGES)
        || has_image(main, &QUORUM_IMAGES)
        || main.ports().any(|port| DATABASE_PORTS.contains(&port))
            && !has_image(main, &["pgbouncer", "pgpool", "proxysql", "haproxy"]);
    // A controller without leader election uses Recreate, so that two of its pods never run at once.
    let is_singleton_controller = workload.uses_recreate() && manifests.has_role_binding(workload);
    (keeps_data || is_singleton_controller)
        && !workload.is_daemon_set()
        && manifests.max_replicas(workload) == 1
}

/// Returns true if a workload may be a database, for which advice about stateless services would be unsafe.
pub(crate) fn is_data_store(workload: &Workload, application: &Application) -> bool {
    application.single_writer
        || application.quorum > 0
        || has_image(
            &workload.container(&application.container),
            &DATABASE_IMAGES,
        )
}

/// Returns true if requests to a workload may fail in a drain or a rollout. A quorum alone is not enough, because the budget
/// of a stateless workload also suggests one.
pub(crate) fn may_drop_connections(workload: &Workload, application: &Application) -> bool {
    let main = workload.container(&application.container);
    let has_own_disks = !workload.claim_templates().is_empty();
    application.single_writer
        || has_image(&main, &DATABASE_IMAGES)
        || has_image(&main, &QUORUM_IMAGES)
        || application.quorum > 0 && has_own_disks
}
