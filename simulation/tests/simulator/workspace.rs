//! A temporary directory in which a test writes manifests and runs `trireme simulate`.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::command::{report, simulator};

/// An application that passes the default scenario.
pub const APPLICATION: &str = "\
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: app
          image: web
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2}
          lifecycle: {preStop: {sleep: {seconds: 2}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
";

/// The default scenario on a small cluster.
pub const TWO_NODES: &str = "nodes: [{zone: a, count: 2}]";

pub fn single_replica() -> String {
    APPLICATION.replace("replicas: 2", "replicas: 1")
}

/// Returns [`APPLICATION`] with another field in its container.
pub fn with_container_field(field: &str) -> String {
    APPLICATION.replace("image: web", &format!("image: web\n          {field}"))
}

/// Simulates seed 0 of a scenario without further flags, and returns the report.
#[track_caller]
pub fn simulate(manifests: &str, scenario: &str, expected_code: i32) -> Value {
    Workspace::new(manifests, scenario).simulate("", expected_code)
}

pub struct Workspace(TempDir);

impl Workspace {
    pub fn new(manifests: &str, scenario: &str) -> Workspace {
        let workspace = Workspace(TempDir::new().unwrap());
        workspace.write("app.yaml", manifests);
        workspace.write("scenario.yaml", scenario);
        workspace
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn write(&self, name: &str, text: &str) {
        let file = self.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, text).unwrap();
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path().join(name)).unwrap()
    }

    /// Returns the command that simulates seed 0 of the scenario.
    pub fn simulator(&self, flags: &str) -> Command {
        let mut command = simulator(&format!(
            "simulate --scenario scenario.yaml --seed 0 -o json {flags}"
        ));
        command.current_dir(self.path());
        command
    }

    /// Simulates `app.yaml`, and returns the report.
    #[track_caller]
    pub fn simulate(&self, flags: &str, expected_code: i32) -> Value {
        let mut command = self.simulator(&format!("-f app.yaml {flags}"));
        report(&mut command, expected_code)
    }
}
