//! The task that enrolls one pod in the ambient mesh and later removes the pod from the mesh.

use super::error::EnrollmentError;
use super::{Ambient, Enrollment, INTERCEPTED, Stage, enrollment, truncate_to_seconds};
use crate::context::mailbox::PodMessage;
use crate::error::FileError;
use k8s_openapi::api::core::v1::Pod;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use trireme_network::{Interception, NetworkError};

/// Interval for refreshing the token and the CA bundle. A token is still valid for hours when it becomes due for
/// renewal, so a renewal that is late by up to this interval is harmless.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before retrying a failed step.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the node proxy to start serving a pod. After this time, the ambient mesh condition in the pod's
/// status reports a problem.
const PROXY_READY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the node proxy continues to serve a pod that is leaving the ambient mesh, after the pod's status has
/// stopped advertising mesh membership. The delay gives the proxies of the pod's clients time to observe that change.
const LEAVE_DELAY: Duration = Duration::from_secs(2);

/// The desired membership of a pod in the ambient mesh, as requested by the pod's worker task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DesiredMembership {
    Enrolled,
    /// The pod should leave the mesh, but its status in the API server still has the mesh condition. That condition
    /// tells clients that the node proxy still serves the pod.
    Withdrawn,
    Removed,
}

pub(super) struct Member {
    pub ambient: Arc<Ambient>,
    pub pod: Arc<Pod>,
    pub uid: String,
    /// Name of the directory that holds this pod's node proxy configuration. It also identifies the pod in the proxy's
    /// status.
    pub name: String,
    /// True if one of the pod's containers was already running when the pod began to join the ambient mesh.
    pub is_running: bool,
    pub ip: String,
    pub network: PathBuf,
    /// Directory of the pod's `hosts` and `resolv.conf`.
    pub etc: PathBuf,
    pub worker: mpsc::Sender<PodMessage>,
}

impl Member {
    /// Reconciles the pod's membership until the pod has left the mesh.
    pub async fn run(self, mut desired_updates: watch::Receiver<DesiredMembership>) {
        loop {
            let desired = *desired_updates.borrow_and_update();
            let outcome = match desired {
                DesiredMembership::Enrolled => self.join().await,
                DesiredMembership::Withdrawn | DesiredMembership::Removed => {
                    self.set_stage(Stage::Leaving).await
                }
            };
            let pause = match (&outcome, desired) {
                (Err(problem), _) => {
                    tracing::debug!(
                        uid = self.uid,
                        problem = problem.to_string(),
                        "failed to update a pod's mesh enrollment; retrying"
                    );
                    RETRY_INTERVAL
                }
                (Ok(()), DesiredMembership::Removed) => LEAVE_DELAY,
                (Ok(()), _) => REFRESH_INTERVAL,
            };
            match timeout(pause, desired_updates.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) if desired == DesiredMembership::Removed && outcome.is_ok() => {
                    match self.leave().await {
                        Ok(()) => return,
                        Err(problem) => {
                            tracing::warn!(
                                uid = self.uid,
                                problem = problem.to_string(),
                                "failed to remove a pod from the mesh"
                            )
                        }
                    }
                }
                Err(_) => {}
            }
        }
    }

    /// Runs `work` on the pod's ambient mesh record (`Enrollment`) and its configuration directory. Fails if the record
    /// no longer exists, for example because the pod's network namespace was removed.
    fn with_enrollment<T>(
        &self,
        work: impl FnOnce(&mut Enrollment, &Path) -> io::Result<T>,
    ) -> Result<T, EnrollmentError> {
        let ambient = &self.ambient;
        let directory = ambient.enrollment_dir(&self.name);
        let mut outcome = Err(EnrollmentError::NamespaceRemoved);
        ambient.enrollments.send_if_modified(|all| {
            let Some(entry) = all
                .get_mut(&self.uid)
                .filter(|entry| entry.name == self.name)
            else {
                return false;
            };
            let before = entry.stage.clone();
            outcome = work(entry, &directory)
                .map_err(|cause| EnrollmentError::Directory(FileError::new(&directory, cause)));
            entry.stage != before
        });
        outcome
    }

    async fn set_stage(&self, stage: Stage) -> Result<(), EnrollmentError> {
        let is_new = self.with_enrollment(|entry, directory| {
            if entry.stage == stage {
                return Ok(false);
            }
            let mark = directory.join(INTERCEPTED);
            match stage {
                Stage::Served => std::fs::write(mark, "")?,
                _ if entry.stage == Stage::Served => std::fs::remove_file(mark)?,
                _ => {}
            }
            entry.stage = stage;
            entry.since = truncate_to_seconds(trireme_client::now());
            Ok(true)
        })?;
        if is_new {
            self.wake_worker().await;
        }
        Ok(())
    }

    async fn wake_worker(&self) {
        // Sending fails only if the worker has exited at agent shutdown.
        let _ = self.worker.send(PodMessage::MeshChanged).await;
    }

    /// Enrolls the pod. If the node proxy already serves the pod, only refreshes the pod's enrollment files.
    async fn join(&self) -> Result<(), EnrollmentError> {
        if self.with_enrollment(|entry, _| Ok(entry.stage == Stage::Served))? {
            return self.write_config().await;
        }
        // Installing the interception rules resets the open connections in the pod's network namespace, including the
        // proxy's connection to the control plane. The rules are therefore normally installed before the proxy starts
        // serving the pod. If the application is already running, the order is reversed, so that the application keeps
        // its network access while the proxy starts.
        let joined = async {
            if !self.is_running {
                self.intercept().await?;
            }
            self.write_config().await?;
            self.wait_until_served().await?;
            if self.is_running {
                self.intercept().await?;
            }
            Ok::<_, EnrollmentError>(())
        };
        match joined.await {
            Ok(()) => self.set_stage(Stage::Served).await,
            Err(problem) => {
                let message = format!("the node proxy is not serving the pod yet: {problem}");
                self.set_stage(Stage::Joining(Some(message))).await?;
                Err(problem)
            }
        }
    }

    async fn intercept(&self) -> Result<(), EnrollmentError> {
        // Create the pod's proxy configuration directory before installing the interception rules. After an agent
        // restart, the directory's existence shows that the pod may have such rules.
        self.with_enrollment(|_, directory| enrollment::create_private_dir(directory))?;
        let rules = Interception {
            by_mark: true,
            ..Interception::default()
        };
        self.in_network(move |network| rules.apply(network)).await
    }

    async fn write_config(&self) -> Result<(), EnrollmentError> {
        let config = enrollment::build_config(self).await?;
        self.with_enrollment(|_, directory| {
            config.write(directory)?;
            let configs = &self.ambient.configs;
            configs.send_if_modified(|all| all.insert(self.name.clone()));
            Ok(())
        })
    }

    async fn wait_until_served(&self) -> Result<(), EnrollmentError> {
        let mut status = self.ambient.proxy_status.subscribe();
        let served = status.wait_for(|status| status.check_serving(&self.name).is_ok());
        // Return the proxy's latest status whether or not the wait timed out.
        let _ = timeout(PROXY_READY_TIMEOUT, served).await;
        status.borrow().check_serving(&self.name)
    }

    async fn leave(&self) -> Result<(), EnrollmentError> {
        self.in_network(Interception::remove).await?;
        self.ambient
            .release_if(&self.uid, |entry| entry.name == self.name);
        self.wake_worker().await;
        Ok(())
    }

    async fn in_network(
        &self,
        work: impl FnOnce(&Path) -> Result<(), NetworkError> + Send + 'static,
    ) -> Result<(), EnrollmentError> {
        let network = self.network.clone();
        tokio::task::spawn_blocking(move || work(&network)).await??;
        Ok(())
    }
}
