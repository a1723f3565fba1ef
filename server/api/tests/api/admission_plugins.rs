//! Outer stages for tests: one that sees everything and lets races be lost, one that waits to be opened.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use trireme_api::{Api, Ground, Identity, MASTERS, OuterStage, OuterStages, Review};
use trireme_model::status::Status;

use crate::cluster::Cluster;

pub type Act = fn(&mut Review<'_>) -> Result<(), Status>;

/// What a rival does: method, path and body. `POST` takes the name of the object that it races with, `TAKE` creates
/// another one with its address.
pub type Write = (&'static str, String, Value);

/// A stage as a webhook is one: it takes its time, and sees the requests of `admin` alone.
pub struct Hook {
    name: &'static str,
    pub ground: Ground,
    pub wait: Duration,
    act: Act,
    /// What it was asked about, in order.
    asked: Mutex<Vec<Value>>,
    /// Attempts of writes that it met.
    attempts: Mutex<u32>,
    /// What wins against the attempts which come after it has decided: these are committed between the reading and the
    /// commit of each.
    rivals: Mutex<VecDeque<Vec<Write>>>,
    api: OnceLock<Arc<Api>>,
}

pub fn hook(name: &'static str, act: Act) -> Hook {
    Hook {
        name,
        ground: Ground::Change,
        wait: Duration::ZERO,
        act,
        asked: Mutex::default(),
        attempts: Mutex::default(),
        rivals: Mutex::default(),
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
    pub fn asked(&self) -> Vec<Value> {
        self.asked.lock().unwrap().clone()
    }

    pub fn times(&self) -> usize {
        self.asked().len()
    }

    pub fn attempts(&self) -> u32 {
        *self.attempts.lock().unwrap()
    }

    /// Forgets what it was asked, and lets coming attempts lose.
    pub fn lose_to(&self, rivals: impl IntoIterator<Item = Vec<Write>>) {
        self.rivals.lock().unwrap().extend(rivals);
        self.asked.lock().unwrap().clear();
        *self.attempts.lock().unwrap() = 0;
    }

    /// Commits a rival's write while the caller stands still.
    fn lose(&self, method: &str, path: String, body: Value) {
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
        let answer = api.handle(Some(rival), request.body(body).unwrap());
        let runtime = tokio::runtime::Handle::current();
        let answer = tokio::task::block_in_place(|| runtime.block_on(answer));
        assert!(answer.status().is_success(), "{}", answer.status());
    }
}

#[async_trait]
impl OuterStage for Hook {
    fn name(&self) -> &str {
        self.name
    }

    fn ground(&self) -> Ground {
        self.ground
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        if review.identity().user != "admin" {
            return false;
        }
        *self.attempts.lock().unwrap() += 1;
        if self.times() > 0 {
            let rivals = self.rivals.lock().unwrap().pop_front();
            for (method, path, mut body) in rivals.into_iter().flatten() {
                match method {
                    "POST" => body["metadata"]["name"] = review.name().into(),
                    "TAKE" => {
                        body["metadata"]["name"] = "taker".into();
                        body["spec"]["clusterIP"] = review.object()["spec"]["clusterIP"].clone();
                    }
                    _ => {}
                }
                let method = method.replace("TAKE", "POST");
                self.lose(&method, path, body);
            }
        }
        true
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        self.asked.lock().unwrap().push(json!({
            "operation": format!("{:?}", review.operation()),
            "resource": format!("{}/{}", review.kind().plural(), review.subresource()),
            "name": review.name(),
            "old": review.old(),
            "object": review.object(),
            "dryRun": review.dry_run(),
            "options": review.options(),
        }));
        tokio::time::sleep(self.wait).await;
        (self.act)(review)
    }
}

/// Refuses everything that `admin` writes.
pub fn refusing() -> OuterStages {
    let refuse: Act = |_| Err(Status::bad_request("never"));
    OuterStages {
        mutating: vec![Arc::new(hook("never", refuse))],
        validating: Vec::new(),
    }
}

pub async fn cluster(mutating: &[&Arc<Hook>], validating: &[&Arc<Hook>]) -> Cluster {
    let list = |hooks: &[&Arc<Hook>]| {
        let stages = hooks
            .iter()
            .map(|hook| Arc::clone(hook) as Arc<dyn OuterStage>);
        stages.collect()
    };
    let stages = OuterStages {
        mutating: list(mutating),
        validating: list(validating),
    };
    let cluster = Cluster::admitting(stages, |_| {}).await;
    for hook in mutating.iter().chain(validating) {
        let _ = hook.api.set(cluster.api.clone());
    }
    cluster
}

pub fn patch(path: &str, body: Value) -> Write {
    ("PATCH", path.to_owned(), body)
}

/// Lets requests for names that begin with `slow` pass one by one, when it is told to.
pub struct Gate {
    pub entered: Semaphore,
    pub open: Semaphore,
    pub left: Arc<Semaphore>,
}

impl Gate {
    pub fn closed() -> Arc<Gate> {
        Arc::new(Gate {
            entered: Semaphore::new(0),
            open: Semaphore::new(0),
            left: Arc::new(Semaphore::new(0)),
        })
    }
}

struct Leaving(Arc<Semaphore>);

impl Drop for Leaving {
    fn drop(&mut self) {
        self.0.add_permits(1);
    }
}

#[async_trait]
impl OuterStage for Gate {
    fn name(&self) -> &str {
        "gate"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        review.name().starts_with("slow")
    }

    async fn admit(&self, _: &mut Review<'_>) -> Result<(), Status> {
        let _leaving = Leaving(self.left.clone());
        self.entered.add_permits(1);
        self.open.acquire().await.unwrap().forget();
        Ok(())
    }
}
