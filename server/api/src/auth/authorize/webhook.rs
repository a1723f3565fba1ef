//! Webhook authorizer: sends a SubjectAccessReview to a remote service, and caches the response.

mod cache;
mod client;
pub(super) mod conditions;
mod kubeconfig;
pub(super) mod review;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use serde_json::Value;
use tokio::time::Instant;
use trireme_metrics::Labels;
use trireme_sync::lock;

use super::Decision;
use super::metrics::AuthorizationMetrics;
use cache::Cache;
use client::CallError;
pub(super) use client::Client;
use conditions::{Condition, ConditionError};
pub(super) use review::ReviewVersion;

// The retry schedule of kube-apiserver. It spans about four seconds.
const MAX_ATTEMPTS: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const BACKOFF_FACTOR: f64 = 1.5;
const BACKOFF_JITTER: f64 = 0.2;

/// Minimum interval between the warnings about one failing webhook, which would otherwise be logged for every request.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The effect of a webhook that cannot be called, or whose match conditions cannot be evaluated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailurePolicy {
    NoOpinion,
    Deny,
}

pub(super) struct Settings {
    pub name: String,
    /// The timeout of each attempt.
    pub timeout: Duration,
    /// How long an allowing response is cached. Zero disables caching.
    pub authorized_ttl: Duration,
    /// How long any other response is cached. Zero disables caching.
    pub unauthorized_ttl: Duration,
    pub version: ReviewVersion,
    pub failure_policy: FailurePolicy,
    pub conditions: Vec<Condition>,
}

pub(super) struct Webhook {
    settings: Settings,
    client: Client,
    cache: Mutex<Cache>,
    last_warning: Mutex<Option<Instant>>,
    metrics: Arc<AuthorizationMetrics>,
}

impl Webhook {
    pub fn new(settings: Settings, client: Client, metrics: Arc<AuthorizationMetrics>) -> Webhook {
        Webhook {
            settings,
            client,
            cache: Mutex::default(),
            last_warning: Mutex::default(),
            metrics,
        }
    }

    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// Returns the webhook's decision on the `spec` of a v1 SubjectAccessReview.
    pub async fn authorize(&self, spec: &Value) -> Decision {
        match self.matches(spec) {
            Ok(true) => {}
            Ok(false) => return Decision::no_opinion(),
            Err(error) => return self.failure(&error),
        }
        let key = Cache::key(spec);
        if let Some(decision) = lock(&self.cache).get(&key, Instant::now()) {
            return decision;
        }

        match self.call_with_retries(spec).await {
            Ok(decision) => {
                let ttl = match decision.allowed {
                    true => self.settings.authorized_ttl,
                    false => self.settings.unauthorized_ttl,
                };
                lock(&self.cache).insert(key, &decision, Instant::now(), ttl);
                decision
            }
            Err(error) => {
                if self.settings.failure_policy == FailurePolicy::NoOpinion {
                    let labels = self.result_labels(error.metric_result());
                    self.metrics.webhook_fail_open.add(&labels, 1);
                }
                self.failure(&error)
            }
        }
    }

    fn matches(&self, spec: &Value) -> Result<bool, ConditionError> {
        if self.settings.conditions.is_empty() {
            return Ok(true);
        }
        let started = Instant::now();
        let result = conditions::evaluate(&self.settings.conditions, spec);

        let labels = Labels::of("name", self.name()).with("type", "Webhook");
        let seconds = started.elapsed().as_secs_f64();
        self.metrics.condition_duration.observe(&labels, seconds);
        match result {
            Ok(true) => {}
            Ok(false) => self.metrics.condition_exclusions.add(&labels, 1),
            Err(_) => self.metrics.condition_errors.add(&labels, 1),
        }
        result
    }

    async fn call_with_retries(&self, spec: &Value) -> Result<Decision, CallError> {
        let body = Bytes::from(review::request(self.settings.version, spec).to_string());
        let mut backoff = INITIAL_BACKOFF;
        for _ in 1..MAX_ATTEMPTS {
            match self.call(body.clone()).await {
                Err(error) if error.is_transient() => {}
                result => return result,
            }
            let jitter = rand::rng().random_range(0.0..BACKOFF_JITTER);
            tokio::time::sleep(backoff.mul_f64(1.0 + jitter)).await;
            backoff = backoff.mul_f64(BACKOFF_FACTOR);
        }
        self.call(body).await
    }

    async fn call(&self, body: Bytes) -> Result<Decision, CallError> {
        let started = Instant::now();
        let response = self.client.post(body, self.settings.timeout).await;
        let decision = response.and_then(|response| Ok(review::decision(&response)?));

        let result = decision.as_ref().err().map(CallError::metric_result);
        let labels = self.result_labels(result.unwrap_or("success"));
        let seconds = started.elapsed().as_secs_f64();
        self.metrics.webhook_evaluations.add(&labels, 1);
        self.metrics.webhook_duration.observe(&labels, seconds);
        decision
    }

    fn result_labels(&self, result: &str) -> Labels {
        Labels::of("name", self.name()).with("result", result)
    }

    /// Logs an error, and returns the decision that the failure policy prescribes.
    fn failure(&self, error: &dyn std::error::Error) -> Decision {
        let mut last_warning = lock(&self.last_warning);
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(webhook = self.name(), %error, "authorization webhook failed");
        }
        Decision {
            denied: self.settings.failure_policy == FailurePolicy::Deny,
            error: Some(format!("authorization webhook {:?}: {error}", self.name())),
            ..Decision::no_opinion()
        }
    }
}
