//! One pod's way into the mesh and out of it.

use super::{Ambient, Enrollment, INTERCEPTED, Stage, enrollment, truncate_to_seconds};
use crate::context::mailbox::PodMessage;
use k8s_openapi::api::core::v1::Pod;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use trireme_network::{Interception, NetworkError};

/// How often token and authorities are looked at; a token has hours left when it is due.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a step that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the proxy gets before the pod's condition says what holds it up.
const PROXY_READY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leaving pod is served after the API says that it is not: until its clients' proxies have heard.
const LEAVE_DELAY: Duration = Duration::from_secs(2);

/// What the pod's worker wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DesiredMembership {
    Enrolled,
    /// Out, but the API still tells clients that it is served.
    Withdrawn,
    Removed,
}

pub(super) struct Member {
    pub ambient: Arc<Ambient>,
    pub pod: Arc<Pod>,
    pub uid: String,
    /// Of the enrolment.
    pub name: String,
    /// Whether a container ran when it began.
    pub is_running: bool,
    pub ip: String,
    pub network: PathBuf,
    /// Where the pod's `hosts` and `resolv.conf` are.
    pub etc: PathBuf,
    pub worker: mpsc::Sender<PodMessage>,
}

impl Member {
    /// Until the pod has left.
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
                        problem,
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
                                problem,
                                "failed to remove a pod from the mesh"
                            )
                        }
                    }
                }
                Err(_) => {}
            }
        }
    }

    /// Works on the enrolment and its directory, unless it has been released meanwhile.
    fn with_enrollment<T>(
        &self,
        work: impl FnOnce(&mut Enrollment, &Path) -> io::Result<T>,
    ) -> Result<T, String> {
        let ambient = &self.ambient;
        let directory = ambient.enrollment_dir(&self.name);
        let mut outcome = Err("the pod's network namespace was removed".to_owned());
        ambient.enrollments.send_if_modified(|all| {
            let Some(own) = all.get_mut(&self.uid).filter(|it| it.name == self.name) else {
                return false;
            };
            let before = own.stage.clone();
            outcome =
                work(own, &directory).map_err(|error| format!("{}: {error}", directory.display()));
            own.stage != before
        });
        outcome
    }

    async fn set_stage(&self, stage: Stage) -> Result<(), String> {
        let is_new = self.with_enrollment(|own, directory| {
            if own.stage == stage {
                return Ok(false);
            }
            let mark = directory.join(INTERCEPTED);
            match stage {
                Stage::Served => std::fs::write(mark, "")?,
                _ if own.stage == Stage::Served => std::fs::remove_file(mark)?,
                _ => {}
            }
            own.stage = stage;
            own.since = truncate_to_seconds(trireme_client::now());
            Ok(true)
        })?;
        if is_new {
            self.wake_worker().await;
        }
        Ok(())
    }

    async fn wake_worker(&self) {
        // An error means that it has ended with the agent.
        let _ = self.worker.send(PodMessage::MeshChanged).await;
    }

    /// Also keeps the files of a pod that is served up to date.
    async fn join(&self) -> Result<(), String> {
        if self.with_enrollment(|own, _| Ok(own.stage == Stage::Served))? {
            return self.write_config().await;
        }
        // New rules reset connections that are open, also the proxy's own with the servers: they come first
        // unless an application would be cut off meanwhile.
        let joined = async {
            if !self.is_running {
                self.intercept().await?;
            }
            self.write_config().await?;
            self.wait_until_served().await?;
            if self.is_running {
                self.intercept().await?;
            }
            Ok::<_, String>(())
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

    async fn intercept(&self) -> Result<(), String> {
        // By this the next agent knows that there may be rules.
        self.with_enrollment(|_, directory| enrollment::create_private_dir(directory))?;
        let rules = Interception {
            by_mark: true,
            ..Interception::default()
        };
        self.in_network(move |network| rules.apply(network)).await
    }

    async fn write_config(&self) -> Result<(), String> {
        let config = enrollment::build_config(self).await?;
        self.with_enrollment(|_, directory| {
            config.write(directory)?;
            let configs = &self.ambient.configs;
            configs.send_if_modified(|all| all.insert(self.name.clone()));
            Ok(())
        })
    }

    async fn wait_until_served(&self) -> Result<(), String> {
        let mut status = self.ambient.proxy_status.subscribe();
        let served = status.wait_for(|it| it.check_serving(&self.name).is_ok());
        // Either way the newest word counts.
        let _ = timeout(PROXY_READY_TIMEOUT, served).await;
        status.borrow().check_serving(&self.name)
    }

    async fn leave(&self) -> Result<(), String> {
        self.in_network(Interception::remove).await?;
        self.ambient
            .release_if(&self.uid, |it| it.name == self.name);
        self.wake_worker().await;
        Ok(())
    }

    async fn in_network(
        &self,
        work: impl FnOnce(&Path) -> Result<(), NetworkError> + Send + 'static,
    ) -> Result<(), String> {
        let network = self.network.clone();
        let done = tokio::task::spawn_blocking(move || work(&network)).await;
        done.map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())
    }
}
