//! External admission plugins for tests. One plugin records calls and injects write conflicts, and the other blocks
//! requests until the test releases them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use trireme_api::{Api, DecisionScope, ExternalPlugin, ExternalPlugins, Identity, MASTERS, Review};
use trireme_model::status::Status;

use crate::cluster::Cluster;

pub type AdmitFn = fn(&mut Review<'_>) -> Result<(), Status>;

/// A write that the test commits concurrently with the request under admission review, given as method, path and body.
/// `POST` creates an object with the same name as the reviewed object. The pseudo-method `TAKE` creates another Service
/// with the same ClusterIP as the reviewed Service.
pub type Write = (&'static str, String, Value);

/// A test admission plugin that behaves like a slow webhook. It reviews only the requests of the user `admin`.
pub struct Hook {
    name: &'static str,
    pub scope: DecisionScope,
    pub delay: Duration,
    admit_fn: AdmitFn,
    /// The recorded calls, in order.
    calls: Mutex<Vec<Value>>,
    /// Number of write attempts that reached the plugin.
    attempts: Mutex<u32>,
    /// Groups of writes that the test admission plugin commits to cause conflicts, once it has made its decision. Each
    /// attempt of the reviewed request consumes one group. The group is committed between the attempt's read and its
    /// commit.
    conflicts: Mutex<VecDeque<Vec<Write>>>,
    api: OnceLock<Arc<Api>>,
}

pub fn hook(name: &'static str, admit_fn: AdmitFn) -> Hook {
    Hook {
        name,
        scope: DecisionScope::Change,
        delay: Duration::ZERO,
        admit_fn,
        calls: Mutex::default(),
        attempts: Mutex::default(),
        conflicts: Mutex::default(),
        api: OnceLock::new(),
    }
}

pub fn pass(_: &mut Review<'_>) -> Result<(), Status> {
    Ok(())
}

pub fn label(review: &mut Review<'_>) -> Result<(), Status> {
    review.object_mut()["metadata"]["labels"]["admitted"] = "yes".into();
    Ok(())
}

impl Hook {
    pub fn calls(&self) -> Vec<Value> {
        self.calls.lock().unwrap().clone()
    }

    pub fn call_count(&self) -> usize {
        self.calls().len()
    }

    pub fn attempts(&self) -> u32 {
        *self.attempts.lock().unwrap()
    }

    /// Resets the recorded calls, and queues concurrent writes that conflict with the next attempts.
    pub fn inject_conflicts(&self, conflicts: impl IntoIterator<Item = Vec<Write>>) {
        self.conflicts.lock().unwrap().extend(conflicts);
        self.calls.lock().unwrap().clear();
        *self.attempts.lock().unwrap() = 0;
    }

    /// Sends a write that will conflict with the request under admission review, and blocks that request until the
    /// write has been committed.
    fn commit_conflict(&self, method: &str, path: String, body: Value) {
        let api = self.api.get().unwrap();
        let patch = method == "PATCH";
        let mut request = http::Request::builder().method(method).uri(path);
        if patch {
            request = request.header("content-type", "application/merge-patch+json");
        }
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };
        let rival = Identity::new("rival", [MASTERS]);
        let response = api.handle(Some(rival), request.body(body).unwrap());
        let runtime = tokio::runtime::Handle::current();
        let response = tokio::task::block_in_place(|| runtime.block_on(response));
        assert!(response.status().is_success(), "{}", response.status());
    }
}

#[async_trait]
impl ExternalPlugin for Hook {
    fn name(&self) -> &str {
        self.name
    }

    fn decision_scope(&self) -> DecisionScope {
        self.scope
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        if review.identity().user != "admin" {
            return false;
        }
        *self.attempts.lock().unwrap() += 1;
        if self.call_count() > 0 {
            let conflicts = self.conflicts.lock().unwrap().pop_front();
            for (method, path, mut body) in conflicts.into_iter().flatten() {
                match method {
                    "POST" => body["metadata"]["name"] = review.name().into(),
                    "TAKE" => {
                        body["metadata"]["name"] = "taker".into();
                        body["spec"]["clusterIP"] = review.object()["spec"]["clusterIP"].clone();
                    }
                    _ => {}
                }
                let method = method.replace("TAKE", "POST");
                self.commit_conflict(&method, path, body);
            }
        }
        true
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        self.calls.lock().unwrap().push(json!({
            "operation": format!("{:?}", review.operation()),
            "resource": format!("{}/{}", review.kind().plural(), review.subresource()),
            "name": review.name(),
            "old": review.old(),
            "object": review.object(),
            "dryRun": review.dry_run(),
            "options": review.options(),
        }));
        tokio::time::sleep(self.delay).await;
        (self.admit_fn)(review)
    }
}

/// Returns a plugin set that rejects every write by `admin`.
pub fn rejecting_plugins() -> ExternalPlugins {
    let reject: AdmitFn = |_| Err(Status::bad_request("never"));
    ExternalPlugins {
        mutating: vec![Arc::new(hook("never", reject))],
        validating: Vec::new(),
    }
}

pub async fn cluster(mutating: &[&Arc<Hook>], validating: &[&Arc<Hook>]) -> Cluster {
    let list = |hooks: &[&Arc<Hook>]| {
        let plugins = hooks
            .iter()
            .map(|hook| Arc::clone(hook) as Arc<dyn ExternalPlugin>);
        plugins.collect()
    };
    let plugins = ExternalPlugins {
        mutating: list(mutating),
        validating: list(validating),
    };
    let cluster = Cluster::with_admission_plugins(plugins, |_| {}).await;
    for hook in mutating.iter().chain(validating) {
        let _ = hook.api.set(cluster.api.clone());
    }
    cluster
}

pub fn patch(path: &str, body: Value) -> Write {
    ("PATCH", path.to_owned(), body)
}

/// A test admission plugin that blocks requests for objects whose name starts with `slow`. Each permit added to `open`
/// releases one request.
pub struct Gate {
    pub entered: Semaphore,
    pub open: Semaphore,
    pub exited: Arc<Semaphore>,
}

impl Gate {
    pub fn closed() -> Arc<Gate> {
        Arc::new(Gate {
            entered: Semaphore::new(0),
            open: Semaphore::new(0),
            exited: Arc::new(Semaphore::new(0)),
        })
    }
}

struct ExitGuard(Arc<Semaphore>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.add_permits(1);
    }
}

#[async_trait]
impl ExternalPlugin for Gate {
    fn name(&self) -> &str {
        "gate"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.name().starts_with("slow")
    }

    async fn admit(&self, _: &mut Review<'_>) -> Result<(), Status> {
        let _guard = ExitGuard(self.exited.clone());
        self.entered.add_permits(1);
        self.open.acquire().await.unwrap().forget();
        Ok(())
    }
}
