//! The node's pods and containers under their CRI IDs.

use super::wire::Map;
use crate::context::pod_index::PodSnapshot;
use crate::host::container_id::{container_id, public_id};
use crate::pod::PodManager;
use jiff::Timestamp;
use tonic::Status;
use trireme_node_lifecycle::{Exit, Instance};

/// A pod that has a sandbox or has had one.
#[derive(Clone)]
pub(super) struct Sandbox {
    pub id: String,
    pub uid: String,
    pub snapshot: PodSnapshot,
}

/// One run of a container.
pub(super) struct Run {
    pub id: String,
    pub sandbox: Sandbox,
    pub name: String,
    pub attempt: u32,
    /// `None` while the container starts, and if it has failed to.
    pub started_at: Option<Timestamp>,
    pub exit: Option<Exit>,
}

impl Sandbox {
    pub fn all(manager: &PodManager) -> Vec<Sandbox> {
        let snapshots = manager
            .pods
            .all()
            .into_iter()
            .map(|handle| handle.snapshot.borrow().clone());
        snapshots
            .filter(|snapshot| snapshot.runtime.ip.is_some())
            .map(|snapshot| {
                let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
                Sandbox {
                    id: public_id(&uid),
                    uid,
                    snapshot,
                }
            })
            .collect()
    }

    pub fn find(manager: &PodManager, prefix: &str) -> Result<Sandbox, Status> {
        only_match(
            Sandbox::all(manager)
                .into_iter()
                .filter(|sandbox| sandbox.id.starts_with(prefix)),
            "pod sandbox",
            prefix,
        )
    }

    /// Returns the labels with which the kubelet identifies a pod.
    pub fn identity_labels(&self) -> Map {
        let metadata = &self.snapshot.pod.metadata;
        [
            ("name", &metadata.name),
            ("namespace", &metadata.namespace),
            ("uid", &metadata.uid),
        ]
        .map(|(key, value)| {
            (
                format!("io.kubernetes.pod.{key}"),
                value.clone().unwrap_or_default(),
            )
        })
        .into()
    }

    /// Returns the current run and the last finished run of each container.
    pub fn runs(&self) -> Vec<Run> {
        let mut runs = Vec::new();
        for (name, record) in &self.snapshot.runtime.containers {
            let run = |id: &str, attempt, started_at, exit| Run {
                id: id.to_owned(),
                sandbox: self.clone(),
                name: name.clone(),
                attempt,
                started_at,
                exit,
            };
            match &record.instance {
                Instance::None => {}
                Instance::Starting { attempt } => runs.push(run(
                    &public_id(&container_id(&self.uid, name, *attempt)),
                    *attempt,
                    None,
                    None,
                )),
                Instance::Running {
                    id,
                    attempt,
                    started_at,
                    ..
                } => runs.push(run(id, *attempt, Some(*started_at), None)),
            }
            if let Some(exit) = record.last_exit.as_ref().filter(|exit| !exit.id.is_empty()) {
                runs.push(run(
                    &exit.id,
                    exit.attempt,
                    exit.started_at,
                    Some(exit.clone()),
                ));
            }
        }
        runs
    }
}

impl Run {
    pub fn all(manager: &PodManager) -> Vec<Run> {
        Sandbox::all(manager)
            .iter()
            .flat_map(Sandbox::runs)
            .collect()
    }

    pub fn find(manager: &PodManager, prefix: &str) -> Result<Run, Status> {
        only_match(
            Run::all(manager)
                .into_iter()
                .filter(|run| run.id.starts_with(prefix)),
            "container",
            prefix,
        )
    }

    /// Returns the ID by which `trireme-container` knows the run.
    pub fn runtime_id(&self) -> String {
        container_id(&self.sandbox.uid, &self.name, self.attempt)
    }
}

fn only_match<T>(
    mut matches: impl Iterator<Item = T>,
    kind: &str,
    prefix: &str,
) -> Result<T, Status> {
    match (matches.next(), matches.next()) {
        (Some(only), None) if !prefix.is_empty() => Ok(only),
        (None, _) => Err(Status::not_found(format!("{kind} {prefix:?} not found"))),
        _ => Err(Status::invalid_argument(format!(
            "the {kind} ID {prefix:?} is ambiguous"
        ))),
    }
}
