//! Tests of how `trireme up` validates and saves its options.

use clap::Parser;
use serde_json::json;

use super::{Options, check_files, merge_options};
use crate::local_cluster::process::ProcessId;
use crate::local_cluster::state::State;

#[derive(Parser)]
struct Up {
    #[command(flatten)]
    options: Options,
}

fn options(flags: &[&str]) -> Options {
    let arguments = ["up"].into_iter().chain(flags.iter().copied());
    Up::try_parse_from(arguments).unwrap().options
}

fn cluster_with_server(process: Option<ProcessId>) -> State {
    let server = json!({
        "name": "server-1", "role": "server", "address": "192.0.2.11", "process": process,
        "namespace": "", "link": "", "data": "", "log": "",
    });
    let state = json!({
        "id": "t1", "bridge": "", "gateway": "192.0.2.1", "api_port": 1, "machines": [server],
    });
    serde_json::from_value(state).unwrap()
}

#[test]
fn new_file_causes_a_warning_only_if_its_readers_are_running() {
    let running = ProcessId::of(nix::unistd::getpid().as_raw());
    for (flag, process, expected) in [
        ("--authorization-config", running, 1),
        ("--authorization-config", None, 0),
        ("--registries", running, 0),
    ] {
        let mut state = cluster_with_server(process);
        let warnings = merge_options(&options(&[flag, "/dev/null"]), &mut state).unwrap();
        assert_eq!(warnings.len(), expected, "{flag}: {warnings:?}");
    }
}

fn check_file(flag: &str, text: &str) -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    check_files(&options(&[flag, file.path().to_str().unwrap()]))
}

#[test]
fn authorization_config_is_validated() {
    let flag = "--authorization-config";
    let header = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration";
    let valid = format!("{header}\nauthorizers: [{{type: RBAC, name: rbac}}]");
    check_file(flag, &valid).unwrap();
    let error = check_file(flag, &valid.replace("RBAC", "Other")).unwrap_err();
    assert!(error.to_string().contains(flag), "{error}");
}

#[test]
fn authentication_config_is_validated() {
    let flag = "--authentication-config";
    let header = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration";
    check_file(flag, &format!("{header}\njwt: []")).unwrap();
    let error = check_file(flag, &format!("{header}\njwt: [{{}}]")).unwrap_err();
    assert!(error.to_string().contains(flag), "{error}");
}
