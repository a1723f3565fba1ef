//! The checks of the Pod Security Standards. Each check records the Kubernetes version that introduced it, and reports
//! the same message as Kubernetes.

use std::collections::BTreeSet;

use trireme_model::Value;

use super::policy::{Level, Standard};

/// The newest version of the Pod Security Standards that this release implements, as a Kubernetes minor version. The
/// version `latest` resolves to this value.
const LATEST_MINOR: u32 = 36;

/// The metadata and spec of the pod or pod template that a Pod Security check examines.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub metadata: &'a Value,
    pub spec: &'a Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub reason: String,
    pub detail: String,
}

struct Check {
    name: &'static str,
    level: Level,
    /// The Kubernetes minor version that introduced the check.
    since: u32,
    /// For a check of the `restricted` level, the name of the weaker `baseline` check that it replaces. Empty if it
    /// replaces none.
    overrides: &'static str,
    run: fn(Subject<'_>, u32) -> Option<Violation>,
}

const fn baseline(name: &'static str, run: fn(Subject<'_>, u32) -> Option<Violation>) -> Check {
    Check {
        name,
        level: Level::Baseline,
        since: 0,
        overrides: "",
        run,
    }
}

const fn restricted(
    since: u32,
    overrides: &'static str,
    run: fn(Subject<'_>, u32) -> Option<Violation>,
) -> Check {
    Check {
        name: "",
        level: Level::Restricted,
        since,
        overrides,
        run,
    }
}

/// All checks, in the order in which Kubernetes reports them.
static CHECKS: [Check; 19] = [
    baseline("appArmorProfile", app_armor),
    baseline("capabilities", added_capabilities),
    baseline("hostNamespaces", host_namespaces),
    baseline("hostPathVolumes", host_paths),
    baseline("hostPorts", host_ports),
    Check {
        since: 34,
        ..baseline("hostProbesAndHostLifecycle", probe_hosts)
    },
    baseline("privileged", privileged),
    baseline("procMount", proc_mount_unless_userns),
    baseline("seLinuxOptions", selinux),
    baseline("seccompProfile", seccomp),
    baseline("sysctls", sysctls),
    baseline("windowsHostProcess", host_process),
    restricted(8, "", privilege_escalation),
    restricted(22, "capabilities", all_capabilities),
    restricted(35, "procMount", proc_mount),
    restricted(0, "hostPathVolumes", volume_types),
    restricted(0, "", run_as_non_root),
    restricted(23, "", run_as_user),
    restricted(19, "seccompProfile", required_seccomp),
];

/// Returns the pod's violations of the standard.
pub(super) fn violations(standard: Standard, subject: Subject<'_>) -> Vec<Violation> {
    let minor = standard.minor.unwrap_or(LATEST_MINOR).min(LATEST_MINOR);
    let applies = |check: &&Check| check.level <= standard.level && check.since <= minor;
    let replaced: Vec<&str> = CHECKS
        .iter()
        .filter(applies)
        .map(|check| check.overrides)
        .filter(|name| !name.is_empty())
        .collect();
    CHECKS
        .iter()
        .filter(applies)
        .filter(|check| !replaced.contains(&check.name))
        .filter_map(|check| (check.run)(subject, minor))
        .collect()
}

fn violation(reason: &str, detail: String) -> Option<Violation> {
    Some(Violation {
        reason: reason.to_owned(),
        detail,
    })
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn plural<'a>(one: &'a str, many: &'a str, count: usize) -> &'a str {
    match count {
        1 => one,
        _ => many,
    }
}

/// Formats names as `"a", "b"`.
fn quoted(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted: Vec<String> = names
        .into_iter()
        .map(|name| format!("\"{}\"", name.as_ref()))
        .collect();
    quoted.join(", ")
}

/// Formats names as `container "a"` or `containers "a", "b"`.
fn containers(names: &[&str]) -> String {
    let noun = plural("container", "containers", names.len());
    format!("{noun} {}", quoted(names))
}

/// Names the parts of a pod that set a forbidden field, for a violation message such as `pod and container "a"`. `pod`
/// is true if the pod itself sets the field, and `names` lists the containers that do. Returns `None` if nothing sets
/// the field.
fn setters(pod: bool, names: &[&str]) -> Option<String> {
    let mut all = Vec::new();
    if pod {
        all.push("pod".to_owned());
    }
    if !names.is_empty() {
        all.push(containers(names));
    }
    (!all.is_empty()).then(|| all.join(" and "))
}

impl<'a> Subject<'a> {
    fn containers(self) -> impl Iterator<Item = &'a Value> {
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |list| items(&self.spec[list]))
    }

    /// Returns the names of the containers that match the predicate.
    fn containers_where(self, mut predicate: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers()
            .filter(|container| predicate(container))
            .map(|container| text(&container["name"]))
            .collect()
    }

    fn context(self) -> &'a Value {
        &self.spec["securityContext"]
    }

    /// Returns true if the pod is a Windows pod and the version of the standard is v1.25 or later. Such pods are exempt
    /// from the Linux-only checks.
    fn is_windows(self, minor: u32) -> bool {
        minor >= 25 && self.spec["os"]["name"] == "windows"
    }

    /// Returns true if the pod runs in a user namespace, where root is unprivileged on the host.
    fn has_user_namespace(self) -> bool {
        self.spec["hostUsers"] == false
    }
}

fn app_armor(subject: Subject<'_>, _: u32) -> Option<Violation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut values = BTreeSet::new();
    let mut bad = |context: &Value| {
        let profile = &context["appArmorProfile"];
        let kind = text(&profile["type"]);
        let is_forbidden = !profile.is_null() && !matches!(kind, "RuntimeDefault" | "Localhost");
        if is_forbidden {
            values.insert(kind.to_owned());
        }
        is_forbidden
    };
    let pod = bad(subject.context());
    let names = subject.containers_where(|container| bad(&container["securityContext"]));
    let mut offenders: Vec<String> = setters(pod, &names).into_iter().collect();
    let mut values: Vec<String> = values.into_iter().collect();
    let annotations = subject.metadata["annotations"].as_object();
    let mut forbidden: Vec<String> = annotations
        .into_iter()
        .flatten()
        .filter(|(key, value)| {
            let value = text(value);
            let allowed =
                matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
            key.starts_with(ANNOTATION) && !allowed
        })
        .map(|(key, value)| format!("{key}={:?}", text(value)))
        .collect();
    if !forbidden.is_empty() {
        forbidden.sort();
        offenders.push(plural("annotation", "annotations", forbidden.len()).to_owned());
        values.extend(forbidden);
    }

    if offenders.is_empty() {
        return None;
    }
    let reason = plural(
        "forbidden AppArmor profile",
        "forbidden AppArmor profiles",
        values.len(),
    );
    let offenders = offenders.join(" and ");
    let values = quoted(values);
    violation(
        reason,
        format!("{offenders} must not set AppArmor profile type to {values}"),
    )
}

/// Finds the containers that add capabilities other than `allowed`. Returns a message that lists these containers and
/// the capabilities.
fn added<'a>(subject: Subject<'a>, allowed: &[&str]) -> Option<String> {
    let mut found = BTreeSet::new();
    let names = subject.containers_where(|container| {
        let before = found.len();
        let add = items(&container["securityContext"]["capabilities"]["add"]);
        let forbidden_value: Vec<&str> = add
            .iter()
            .map(text)
            .filter(|name| !allowed.contains(name))
            .collect();
        found.extend(forbidden_value.iter().copied());
        found.len() > before || !forbidden_value.is_empty()
    });
    (!names.is_empty()).then(|| {
        format!(
            "{} must not include {} in securityContext.capabilities.add",
            containers(&names),
            quoted(&found)
        )
    })
}

fn added_capabilities(subject: Subject<'_>, _: u32) -> Option<Violation> {
    const ALLOWED: [&str; 13] = [
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];
    violation("non-default capabilities", added(subject, &ALLOWED)?)
}

fn all_capabilities(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    if subject.is_windows(minor) {
        return None;
    }
    let not_dropping_all = subject.containers_where(|container| {
        let drop = items(&container["securityContext"]["capabilities"]["drop"]);
        !drop.iter().any(|name| name == "ALL")
    });
    let mut details = Vec::new();
    if !not_dropping_all.is_empty() {
        let offenders = containers(&not_dropping_all);
        details.push(format!(
            "{offenders} must set securityContext.capabilities.drop=[\"ALL\"]"
        ));
    }
    details.extend(added(subject, &["NET_BIND_SERVICE"]));
    match details.is_empty() {
        true => None,
        false => violation("unrestricted capabilities", details.join("; ")),
    }
}

fn host_namespaces(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let set: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| subject.spec[*field] == true)
        .map(|field| format!("{field}=true"))
        .collect();
    match set.is_empty() {
        true => None,
        false => violation("host namespaces", set.join(", ")),
    }
}

fn host_paths(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let names: Vec<&str> = items(&subject.spec["volumes"])
        .iter()
        .filter(|volume| !volume["hostPath"].is_null())
        .map(|volume| text(&volume["name"]))
        .collect();
    if names.is_empty() {
        return None;
    }
    let noun = plural("volume", "volumes", names.len());
    violation("hostPath volumes", format!("{noun} {}", quoted(names)))
}

fn volume_types(subject: Subject<'_>, _: u32) -> Option<Violation> {
    const ALLOWED: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];

    let mut types = BTreeSet::new();
    let mut names = Vec::new();
    for volume in items(&subject.spec["volumes"]) {
        let sources = volume.as_object().into_iter().flatten();
        let mut sources = sources.filter(|(key, source)| *key != "name" && !source.is_null());
        let source = sources.next().map_or("unknown", |(key, _)| key.as_str());
        if !ALLOWED.contains(&source) {
            types.insert(source);
            names.push(text(&volume["name"]));
        }
    }

    if names.is_empty() {
        return None;
    }
    let detail = format!(
        "{} {} {} {} {}",
        plural("volume", "volumes", names.len()),
        quoted(&names),
        plural("uses", "use", names.len()),
        plural(
            "restricted volume type",
            "restricted volume types",
            types.len()
        ),
        quoted(types)
    );
    violation("restricted volume types", detail)
}

fn host_ports(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let names = subject.containers_where(|container| {
        let host_ports_used = items(&container["ports"])
            .iter()
            .filter_map(|port| port["hostPort"].as_i64())
            .filter(|port| *port != 0);
        let host_ports_used: Vec<String> = host_ports_used.map(|port| port.to_string()).collect();
        ports.extend(host_ports_used.iter().cloned());
        !host_ports_used.is_empty()
    });
    if names.is_empty() {
        return None;
    }
    let detail = format!(
        "{} {} {} {}",
        containers(&names),
        plural("uses", "use", names.len()),
        plural("hostPort", "hostPorts", ports.len()),
        ports.into_iter().collect::<Vec<_>>().join(", ")
    );
    violation("hostPort", detail)
}

fn probe_hosts(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let mut hosts = BTreeSet::new();
    let mut names = subject.containers_where(|container| {
        let lifecycle = &container["lifecycle"];
        let handlers = [
            &container["livenessProbe"],
            &container["readinessProbe"],
            &container["startupProbe"],
            &lifecycle["postStart"],
            &lifecycle["preStop"],
        ];
        let probe_host_names: Vec<&str> = handlers
            .into_iter()
            .flat_map(|handler| [&handler["httpGet"]["host"], &handler["tcpSocket"]["host"]])
            .map(text)
            .filter(|host| !host.is_empty())
            .collect();
        hosts.extend(probe_host_names.iter().copied());
        !probe_host_names.is_empty()
    });
    if names.is_empty() {
        return None;
    }

    names.sort_unstable();
    let detail = format!(
        "{} {} {} {}",
        containers(&names),
        plural("uses", "use", names.len()),
        plural(
            "probe or lifecycle host",
            "probe or lifecycle hosts",
            hosts.len()
        ),
        quoted(hosts)
    );
    violation("probe or lifecycle host", detail)
}

fn privileged(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let names =
        subject.containers_where(|container| container["securityContext"]["privileged"] == true);
    let offenders = setters(false, &names)?;
    violation(
        "privileged",
        format!("{offenders} must not set securityContext.privileged=true"),
    )
}

fn proc_mount_unless_userns(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    match minor >= 35 && subject.has_user_namespace() {
        true => None,
        false => proc_mount(subject, minor),
    }
}

fn proc_mount(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let mut kinds = BTreeSet::new();
    let names = subject.containers_where(|container| {
        let kind = container["securityContext"]["procMount"].as_str();
        let forbidden_value = kind.filter(|kind| *kind != "Default");
        kinds.extend(forbidden_value);
        forbidden_value.is_some()
    });
    let offenders = setters(false, &names)?;
    let kinds = quoted(kinds);
    violation(
        "procMount",
        format!("{offenders} must not set securityContext.procMount to {kinds}"),
    )
}

fn selinux(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    let allowed = |kind: &str| match kind {
        "" | "container_t" | "container_init_t" | "container_kvm_t" => true,
        "container_engine_t" => minor >= 31,
        _ => false,
    };
    let mut types = BTreeSet::new();
    let mut user = false;
    let mut role = false;
    let mut bad = |context: &Value| {
        let options = &context["seLinuxOptions"];
        let kind = text(&options["type"]);
        let sets = |field: &str| !text(&options[field]).is_empty();
        if !allowed(kind) {
            types.insert(kind.to_owned());
        }
        user |= sets("user");
        role |= sets("role");
        !allowed(kind) || sets("user") || sets("role")
    };

    let pod = bad(subject.context());
    let names = subject.containers_where(|container| bad(&container["securityContext"]));
    let offenders = setters(pod, &names)?;
    let mut details = Vec::new();
    if !types.is_empty() {
        let noun = plural("type", "types", types.len());
        details.push(format!("{noun} {}", quoted(types)));
    }

    if user {
        details.push("user may not be set".to_owned());
    }
    if role {
        details.push("role may not be set".to_owned());
    }

    let details = details.join("; ");
    violation(
        "seLinuxOptions",
        format!("{offenders} set forbidden securityContext.seLinuxOptions: {details}"),
    )
}

fn is_confined(profile: &Value) -> bool {
    matches!(text(&profile["type"]), "RuntimeDefault" | "Localhost")
}

/// Forbids a seccomp profile that is explicitly unconfined.
fn seccomp(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    if minor < 19 {
        return seccomp_annotations(subject);
    }
    let mut values = BTreeSet::new();
    let mut bad = |context: &Value| {
        let profile = &context["seccompProfile"];
        let is_forbidden = !profile.is_null() && !is_confined(profile);
        if is_forbidden {
            values.insert(text(&profile["type"]).to_owned());
        }
        is_forbidden
    };
    let pod = bad(subject.context());
    let names = subject.containers_where(|container| bad(&container["securityContext"]));
    let offenders = setters(pod, &names)?;
    let values = quoted(values);
    violation(
        "seccompProfile",
        format!("{offenders} must not set securityContext.seccompProfile.type to {values}"),
    )
}

/// Checks the seccomp annotations. They were used until v1.19 added the `seccompProfile` field.
fn seccomp_annotations(subject: Subject<'_>) -> Option<Violation> {
    const POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
    const CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
    let container_keys = subject
        .containers()
        .map(|container| format!("{CONTAINER}{}", text(&container["name"])));
    let forbidden: BTreeSet<String> = std::iter::once(POD.to_owned())
        .chain(container_keys)
        .filter_map(|key| {
            let value = subject.metadata["annotations"][&key].as_str()?;
            let allowed = matches!(value, "runtime/default" | "docker/default");
            (!allowed && !value.starts_with("localhost/")).then(|| format!("{key}={value:?}"))
        })
        .collect();
    if forbidden.is_empty() {
        return None;
    }
    let noun = plural("annotation", "annotations", forbidden.len());
    let list: Vec<String> = forbidden.into_iter().collect();
    violation(
        "seccompProfile",
        format!("forbidden {noun} {}", list.join(", ")),
    )
}

fn required_seccomp(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    if subject.is_windows(minor) {
        return None;
    }
    let baseline_violation = seccomp(subject, minor);
    if baseline_violation.is_some() || is_confined(&subject.context()["seccompProfile"]) {
        return baseline_violation;
    }
    let names = subject
        .containers_where(|container| container["securityContext"]["seccompProfile"].is_null());
    let offenders = setters(false, &names)?;
    violation(
        "seccompProfile",
        format!(
            "pod or {offenders} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\""
        ),
    )
}

fn sysctls(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    let since = |name: &str| match name {
        "kernel.shm_rmid_forced"
        | "net.ipv4.ip_local_port_range"
        | "net.ipv4.ip_unprivileged_port_start"
        | "net.ipv4.ping_group_range"
        | "net.ipv4.tcp_syncookies" => 0,
        "net.ipv4.ip_local_reserved_ports" => 27,
        "net.ipv4.tcp_fin_timeout"
        | "net.ipv4.tcp_keepalive_intvl"
        | "net.ipv4.tcp_keepalive_probes"
        | "net.ipv4.tcp_keepalive_time" => 29,
        "net.ipv4.tcp_rmem" | "net.ipv4.tcp_wmem" => 32,
        _ => u32::MAX,
    };
    let forbidden: Vec<&str> = items(&subject.context()["sysctls"])
        .iter()
        .map(|sysctl| text(&sysctl["name"]))
        .filter(|name| since(name) > minor)
        .collect();
    match forbidden.is_empty() {
        true => None,
        false => violation("forbidden sysctls", forbidden.join(", ")),
    }
}

fn host_process(subject: Subject<'_>, _: u32) -> Option<Violation> {
    let bad = |context: &Value| context["windowsOptions"]["hostProcess"] == true;
    let names = subject.containers_where(|container| bad(&container["securityContext"]));
    let offenders = setters(bad(subject.context()), &names)?;
    violation(
        "hostProcess",
        format!("{offenders} must not set securityContext.windowsOptions.hostProcess=true"),
    )
}

fn privilege_escalation(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    if subject.is_windows(minor) {
        return None;
    }
    let names = subject.containers_where(|container| {
        container["securityContext"]["allowPrivilegeEscalation"] != false
    });
    let offenders = setters(false, &names)?;
    violation(
        "allowPrivilegeEscalation != false",
        format!("{offenders} must set securityContext.allowPrivilegeEscalation=false"),
    )
}

fn run_as_non_root(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if minor >= 35 && subject.has_user_namespace() {
        return None;
    }
    let container_setting =
        |container: &Value| container["securityContext"]["runAsNonRoot"].as_bool();
    let pod = subject.context()["runAsNonRoot"].as_bool();
    let explicit_false =
        subject.containers_where(|container| container_setting(container) == Some(false));
    if let Some(offenders) = setters(pod == Some(false), &explicit_false) {
        return violation(
            REASON,
            format!("{offenders} must not set securityContext.runAsNonRoot=false"),
        );
    }
    if pod == Some(true) {
        return None;
    }
    let unset = subject.containers_where(|container| container_setting(container).is_none());
    let offenders = setters(false, &unset)?;
    violation(
        REASON,
        format!("pod or {offenders} must set securityContext.runAsNonRoot=true"),
    )
}

fn run_as_user(subject: Subject<'_>, minor: u32) -> Option<Violation> {
    if minor >= 35 && subject.has_user_namespace() {
        return None;
    }
    let names =
        subject.containers_where(|container| container["securityContext"]["runAsUser"] == 0);
    let offenders = setters(subject.context()["runAsUser"] == 0, &names)?;
    violation(
        "runAsUser=0",
        format!("{offenders} must not set runAsUser=0"),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn messages(level: Level, minor: Option<u32>, spec: Value) -> Vec<String> {
        let metadata = json!({});
        let subject = Subject {
            metadata: &metadata,
            spec: &spec,
        };
        violations(Standard { level, minor }, subject)
            .into_iter()
            .map(|found| format!("{} ({})", found.reason, found.detail))
            .collect()
    }

    #[test]
    fn default_pod_passes_baseline_but_not_restricted() {
        let plain = json!({"containers": [{"name": "a"}, {"name": "b"}]});
        assert!(messages(Level::Baseline, None, plain.clone()).is_empty());
        // The messages match kube-apiserver's.
        assert_eq!(
            messages(Level::Restricted, None, plain),
            [
                "allowPrivilegeEscalation != false (containers \"a\", \"b\" must set \
                 securityContext.allowPrivilegeEscalation=false)",
                "unrestricted capabilities (containers \"a\", \"b\" must set securityContext.capabilities.drop=[\"ALL\"])",
                "runAsNonRoot != true (pod or containers \"a\", \"b\" must set securityContext.runAsNonRoot=true)",
                "seccompProfile (pod or containers \"a\", \"b\" must set securityContext.seccompProfile.type to \
                 \"RuntimeDefault\" or \"Localhost\")",
            ]
        );
    }

    #[test]
    fn hardened_pod_passes_restricted() {
        let confined = json!({
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"},
                "sysctls": [{"name": "net.ipv4.tcp_rmem"}]},
            "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "a", "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}}],
        });
        assert_eq!(messages(Level::Restricted, None, confined.clone()), [""; 0]);
        // The pod sets the sysctl `net.ipv4.tcp_rmem`, which the Pod Security Standards allow only since v1.32. The
        // check at v1.31 must therefore report it.
        assert_eq!(
            messages(Level::Restricted, Some(31), confined),
            ["forbidden sysctls (net.ipv4.tcp_rmem)"]
        );
    }

    #[test]
    fn host_access_violations_are_reported() {
        let privileged_pod = json!({
            "hostNetwork": true, "hostPID": true,
            "securityContext": {"seLinuxOptions": {"type": "spc_t", "role": "r"}},
            "volumes": [{"name": "v", "hostPath": {"path": "/"}}, {"name": "n", "nfs": {}}],
            "containers": [{"name": "a", "ports": [{"hostPort": 80}, {"hostPort": 443}],
                "livenessProbe": {"httpGet": {"host": "10.0.0.1"}},
                "securityContext": {"privileged": true, "procMount": "Unmasked", "capabilities": {"add": ["SYS_ADMIN"]},
                    "seccompProfile": {"type": "Unconfined"}, "appArmorProfile": {"type": "Unconfined"}}}],
        });
        let baseline = [
            "forbidden AppArmor profile (container \"a\" must not set AppArmor profile type to \"Unconfined\")",
            "non-default capabilities (container \"a\" must not include \"SYS_ADMIN\" in securityContext.capabilities.add)",
            "host namespaces (hostNetwork=true, hostPID=true)",
            "hostPath volumes (volume \"v\")",
            "hostPort (container \"a\" uses hostPorts 443, 80)",
            "probe or lifecycle host (container \"a\" uses probe or lifecycle host \"10.0.0.1\")",
            "privileged (container \"a\" must not set securityContext.privileged=true)",
            "procMount (container \"a\" must not set securityContext.procMount to \"Unmasked\")",
            "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"spc_t\"; role may not be set)",
            "seccompProfile (container \"a\" must not set securityContext.seccompProfile.type to \"Unconfined\")",
        ];
        assert_eq!(
            messages(Level::Baseline, None, privileged_pod.clone()),
            baseline
        );

        let restricted = messages(Level::Restricted, None, privileged_pod);
        let volumes = "restricted volume types (volumes \"v\", \"n\" use restricted volume types \"hostPath\", \"nfs\")";
        assert!(
            restricted.iter().any(|one| one == volumes),
            "{restricted:?}"
        );
        assert!(
            !restricted
                .iter()
                .any(|one| one.starts_with("hostPath volumes"))
        );
    }
}
