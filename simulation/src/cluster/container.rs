//! A simulated container. Like a real one, it outlives the agent.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use send_wrapper::SendWrapper;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_agent::portable::{ContainerState, Exit};
use trireme_client::now;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_node_lifecycle::{ContainerClass, containers};

use super::network::Sandbox;
use super::{application, sidecar};
use crate::scenarios::load::LOAD_LABEL;

/// The time of an operation of the container runtime. Images are already on the node.
pub const RUNTIME_LATENCY: Duration = Duration::from_millis(30);

pub struct Container {
    pub state: watch::Receiver<ContainerState>,
    pub terminate: CancellationToken,
    pub kill: CancellationToken,
    _process: AbortOnDropHandle<()>,
}

/// Starts a program whose tasks all end with it.
pub fn spawn_process(program: impl Future<Output = ()> + 'static) -> AbortOnDropHandle<()> {
    let process = async { LocalSet::new().run_until(program).await };
    AbortOnDropHandle::new(tokio::spawn(SendWrapper::new(process.boxed_local())))
}

/// The modelled application is the first container that is not the proxy.
pub fn is_main(pod: &Pod, container: &str) -> bool {
    let mut names = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .map(|container| &container.name);
    names
        .find(|name| *name != PROXY_CONTAINER)
        .is_some_and(|name| name == container)
}

impl Container {
    pub fn start(sandbox: Rc<Sandbox>, name: String) -> Container {
        let (sender, state) = watch::channel(ContainerState::Creating);
        let terminate = CancellationToken::new();
        let kill = CancellationToken::new();
        let program = kill
            .clone()
            .run_until_cancelled_owned(run(sandbox, name, terminate.clone()));
        let _process = spawn_process(async move {
            sleep(RUNTIME_LATENCY).await;
            let started_at = now();
            sender.send_replace(ContainerState::Running { pid: 1, started_at });
            let code = program.await.flatten();
            sender.send_replace(ContainerState::Exited(Exit {
                exit_code: code.unwrap_or(128 + libc::SIGKILL),
                signal: code.is_none().then_some(libc::SIGKILL),
                oom_killed: false,
                started_at: Some(started_at),
                finished_at: now(),
                error: None,
            }));
        });
        Container {
            state,
            terminate,
            kill,
            _process,
        }
    }

    pub fn is_live(&self) -> bool {
        !matches!(*self.state.borrow(), ContainerState::Exited(_))
    }
}

/// Runs the container's program. Returns its exit code, or `None` if a signal ended it.
async fn run(sandbox: Rc<Sandbox>, name: String, terminate: CancellationToken) -> Option<i32> {
    let pod = sandbox.pod();
    let world = sandbox.node.world.clone();
    let class = containers(&pod)
        .iter()
        .find(|entry| entry.container.name == name)?
        .class;
    let is_batch = pod.spec.as_ref()?.restart_policy.as_deref() != Some("Always");
    let load = pod
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(LOAD_LABEL)?.parse().ok());
    let main = is_main(&pod, &name).then(|| world.running.add(&sandbox.node, &pod));
    if let Some(task) = main.as_ref().and_then(|container| container.task) {
        let work = sleep(Duration::from_secs(task.seconds.unsigned_abs()));
        terminate.run_until_cancelled(work).await?;
        return main?.complete();
    }

    if name == PROXY_CONTAINER {
        sidecar::run(sandbox, terminate).await;
    } else if let Some(index) = load {
        application::generate_load(sandbox, index).map(drop).await;
    } else if class == ContainerClass::Init || is_batch && class != ContainerClass::Sidecar {
        sleep(RUNTIME_LATENCY).await;
    } else if main.is_some() {
        let workload = world
            .job
            .manifests
            .workload_of(&serde_json::json!({"metadata": pod.metadata}));
        application::serve(sandbox, workload.unwrap_or_default(), terminate).await;
    } else {
        terminate.cancelled().await;
    }
    Some(0)
}
