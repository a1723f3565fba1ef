//! Generates `docs/reference/flags-and-environment.md` from the command-line parser, and tests that it is current.
//!
//! To update the page, run `UPDATE_GOLDEN=1 cargo test -p trireme --bin trireme reference`.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::{Arg, Command};

const PAGE: &str = "docs/reference/flags-and-environment.md";

/// Environment variables that have no corresponding flag. Each tuple has the variable's name, the component that reads
/// it, and a description.
#[rustfmt::skip]
const VARIABLES: &[(&str, &str, &str)] = &[
    ("RUST_LOG", "`trireme`", "Log filter, for example `debug` or `info,trireme_raft=debug`."),
    ("KUBECONFIG", "client commands", "Colon-separated kubeconfig files, as for kubectl."),
    ("KUBERNETES_SERVICE_HOST", "client commands, proxy", "Host of the API server when running in a pod."),
    ("KUBERNETES_SERVICE_PORT", "client commands", "Port of the API server when running in a pod."),
    ("HTTPS_PROXY", "`server`, `node`, `image`, `backup`", "Proxy for registries, identity providers and S3. `HTTP_PROXY` applies to plain HTTP registries and S3 servers."),
    ("NO_PROXY", "`server`, `node`, `image`, `backup`", "Comma-separated domains, addresses and CIDRs that bypass the proxy."),
    ("SSL_CERT_FILE", "`trireme`", "CA bundle that replaces the system's."),
    ("SYSTEMD_EXEC_PID", "`server`, `node`", "Set by systemd, which then performs the restarts of `trireme upgrade`."),
    ("NOTIFY_SOCKET", "`server`, `node`", "Socket for systemd's readiness notification."),
    ("WATCHDOG_USEC", "`server`, `node`", "Set by systemd's `WatchdogSec`, which is not supported and causes a warning."),
    ("SUDO_UID", "`up`", "With `SUDO_GID`, the owner of the generated kubeconfig."),
    ("SOURCE_DATE_EPOCH", "`image build`", "Timestamp for reproducible image builds."),
    ("SSH_AUTH_SOCK", "`image build`", "Socket of the SSH agent, if `--ssh` names none."),
    ("PATH", "`image build`", "Directories in which `ADD` looks for `git`."),
    ("STATE_DIRECTORY", "`balance`, proxy", "Directory in which the list of servers is persisted."),
    ("XDG_STATE_HOME", "`balance`, proxy", "If `STATE_DIRECTORY` is unset, the list is persisted in `trireme/` below this directory."),
    ("HOME", "`balance`, proxy, client commands", "Base of `~/.kube/config` and `~/.local/state/trireme`."),
    ("POD_NAME", "proxy", "Name of the pod. Required for a sidecar or router."),
    ("POD_NAMESPACE", "proxy", "Namespace of the pod. Required for a sidecar or router."),
    ("INSTANCE_IP", "proxy", "IP address of the pod. Required for a sidecar or router."),
    ("SERVICE_ACCOUNT", "proxy", "Service account of the pod."),
    ("DISCOVERY_ADDRESS", "proxy", "Default for `--discovery`."),
    ("CLUSTER_DOMAIN", "proxy", "Cluster DNS domain. Default: `cluster.local`."),
    ("ISTIO_META_NODE_NAME", "proxy", "Name of the node."),
    ("NODE_NAME", "proxy", "Name of the node, if `ISTIO_META_NODE_NAME` is unset."),
    ("ISTIO_META_CLUSTER_ID", "proxy", "Cluster name in telemetry. Default: `Kubernetes`."),
    ("ISTIO_META_WORKLOAD_NAME", "proxy", "Workload name in telemetry."),
    ("ISTIO_META_LOCALITY", "proxy", "Locality of the pod, as `region/zone/subzone`."),
    ("ISTIO_META_DNS_CAPTURE", "proxy", "If `true`, a sidecar answers DNS queries on port 15053."),
    ("HOSTNAME", "proxy", "Value of `%HOSTNAME%` in format strings."),
    ("PROXY_CONCURRENCY", "proxy", "Default for `--concurrency`."),
    ("PROXY_LOG", "proxy", "Log level: `error`, `warn`, `info`, `debug` or `trace`."),
    ("TERMINATION_DRAIN_DURATION_SECONDS", "proxy", "Default for `--drain`."),
    ("ISTIO_PROMETHEUS_ANNOTATIONS", "proxy", "JSON object with the `port` and `path` of the application's metrics, which port 15020 merges."),
    ("OUTPUT_CERTS", "proxy", "Directory to which the proxy writes `cert-chain.pem` and `root-cert.pem`."),
];

/// Environment variables that only tests and test builds read. The reference page does not list them.
const TEST_VARIABLES: &[&str] = &["UPDATE_GOLDEN", "TRIREME_RECORD", "TRIREME_PLANTED_BUG"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn page() -> Result<String, std::fmt::Error> {
    let mut page = String::from(
        "# Flags and environment variables\n\n\
         This page is generated from the command-line parser. Each command prints the same text with `--help`:\n\n\
         ```sh\ntrireme server --help\n```\n\n## Commands\n\n| Command | Description |\n|---|---|\n",
    );
    let mut program = crate::command();
    program.build();
    for command in subcommands(&program) {
        let name = command.get_name();
        let about = cell(command.get_about());
        writeln!(page, "| [`{name}`](#trireme-{name}) | {about} |")?;
    }
    for command in subcommands(&program) {
        describe(&mut page, "trireme", command)?;
    }
    writeln!(
        page,
        "\n## trireme-proxy\n\n```text\n{}\n```",
        trireme_proxy::USAGE
    )?;
    page.push_str(
        "\n## Other environment variables\n\n| Variable | Read by | Description |\n|---|---|---|\n",
    );
    for (name, reader, meaning) in VARIABLES {
        writeln!(page, "| `{name}` | {reader} | {meaning} |")?;
    }
    Ok(page)
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|child| !child.is_hide_set() && child.get_name() != "help")
}

fn describe(page: &mut String, parent: &str, command: &Command) -> std::fmt::Result {
    let path = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about());
    writeln!(
        page,
        "\n## {path}\n\n{}.",
        cell(about).trim_end_matches('.')
    )?;
    if !command.is_subcommand_required_set() {
        let examples = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let lines: Vec<&str> = examples.lines().skip(1).map(str::trim).collect();
        writeln!(page, "\n```sh\n{}\n```", lines.join("\n"))?;
        let is_listed = |arg: &&Arg| {
            !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str())
        };
        page.push_str("\n| Flag or argument | Environment variable | Default | Description |\n|---|---|---|---|\n");
        for arg in command.get_arguments().filter(is_listed) {
            writeln!(page, "{}", row(arg))?;
        }
    }
    subcommands(command).try_for_each(|child| describe(page, &path, child))
}

fn row(arg: &Arg) -> String {
    let short = arg
        .get_short()
        .map(|short| format!("`-{short}`, "))
        .unwrap_or_default();
    let variable = arg
        .get_env()
        .map(|name| format!("`{}`", name.display()))
        .unwrap_or_default();
    let mut help = cell(arg.get_long_help().or(arg.get_help()));
    let mut default = String::new();
    if arg.get_action().takes_values() {
        default = quoted(arg.get_default_values().iter().map(|value| value.display()));
        let values = arg.get_possible_values();
        if !values.is_empty() {
            let values = quoted(values.iter().map(|value| value.get_name()));
            help = format!("{help} (one of {values})").trim_start().to_owned();
        }
    }
    format!("| {short}`{arg}` | {variable} | {default} | {help} |")
}

fn quoted(values: impl Iterator<Item = impl std::fmt::Display>) -> String {
    values
        .map(|value| format!("`{value}`"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Formats help text for a Markdown table cell.
fn cell(text: Option<&clap::builder::StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    text.split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .replace('|', "\\|")
}

#[test]
fn page_is_current() {
    let path = root().join(PAGE);
    let generated = page().expect("formatting a string cannot fail");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &generated).expect(PAGE);
    }
    let stored = std::fs::read_to_string(&path).expect(PAGE);
    assert!(
        stored == generated,
        "{PAGE} is out of date; run this test with UPDATE_GOLDEN=1"
    );
}

#[test]
fn every_variable_that_the_product_reads_by_name_is_listed() {
    let page = page().expect("formatting a string cannot fail");
    let mut pending = ["cli", "lib", "node", "proxy", "server"]
        .map(|name| root().join(name))
        .to_vec();
    let mut checked = 0;
    while let Some(path) = pending.pop() {
        let is_product = ![
            "tests",
            "tests.rs",
            "build.rs",
            "patches",
            "hello",
            "reference.rs",
        ]
        .iter()
        .any(|name| path.ends_with(name));
        if is_product && path.is_dir() {
            let entries = std::fs::read_dir(&path).expect("a source directory");
            pending.extend(entries.map(|entry| entry.expect("a directory entry").path()));
        } else if is_product && path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&path).expect("a source file");
            for call in ["env::var(\"", "env::var_os(\"", "variable(\""] {
                let names = source
                    .split(call)
                    .skip(1)
                    .filter_map(|rest| rest.split('"').next());
                let is_for_tests = |name: &str| TEST_VARIABLES.contains(&name);
                for name in names.filter(|name| *name == name.to_uppercase() && !is_for_tests(name))
                {
                    assert!(
                        page.contains(&format!("`{name}`")),
                        "{} reads {name}, which VARIABLES does not list",
                        path.display()
                    );
                    checked += 1;
                }
            }
        }
    }
    assert!(checked > 0, "found no environment variable in the sources");
}
