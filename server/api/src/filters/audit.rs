//! Audit logging: records each request's user, authorization decision and result as audit.k8s.io/v1 JSON lines.
//!
//! The [audit policy](trireme_rules::audit) selects what is recorded. An [`Entry`] accompanies a request from
//! authentication to the end of its response. Auditing never blocks: the [`AuditLog`] drops lines that it cannot
//! buffer.

mod annotations;
mod entry;
mod grpc;
mod rest;

pub use annotations::annotate_audit_event;
pub(crate) use annotations::{add_annotation, collect_annotations};
pub(crate) use entry::{CompletionGuard, Entry, Origin};
pub(crate) use grpc::AuditResponse;
pub(crate) use rest::{
    ID_HEADER, Impersonator, Peer, assign_id, begin, begin_cluster_call, begin_unauthenticated,
    grpc_http_code, impersonator,
};

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock};

use trireme_metrics::{Encoder, Labels, MetricType};
use trireme_rules::audit::Policy;

use crate::auth::authenticate::Authenticator;
use crate::auth::authorize::Authorizer;

/// An audit backend that receives the log lines.
pub trait AuditLog: Send + Sync + 'static {
    /// Queues a newline-terminated line without blocking on disk I/O. If the buffer is full, the line is dropped and
    /// counted.
    fn write(&self, line: Vec<u8>);

    /// Returns the number of dropped lines.
    fn lost(&self) -> u64;
}

pub struct Audit {
    policy: RwLock<Arc<Policy>>,
    log: Box<dyn AuditLog>,
    events: AtomicU64,
}

impl Audit {
    pub fn new(policy: Policy, log: impl AuditLog) -> Arc<Audit> {
        Arc::new(Audit {
            policy: RwLock::new(Arc::new(policy)),
            log: Box::new(log),
            events: AtomicU64::new(0),
        })
    }

    /// Replaces the audit policy for subsequent requests.
    pub fn set_policy(&self, policy: Policy) {
        let mut current = trireme_sync::write(&self.policy);
        *current = Arc::new(policy);
    }

    fn policy(&self) -> Arc<Policy> {
        let current = trireme_sync::read(&self.policy);
        current.clone()
    }

    fn write(&self, line: Vec<u8>) {
        self.events.fetch_add(1, Ordering::Relaxed);
        self.log.write(line);
    }

    /// Renders the audit metrics, using kube-apiserver's names.
    pub(crate) fn metrics(&self) -> String {
        let events = self.events.load(Ordering::Relaxed);
        let lost = self.log.lost();
        let mut out = String::new();
        let mut encoder = Encoder::new(&mut out);
        encoder
            .family(
                "apiserver_audit_event_total",
                MetricType::Counter,
                "Number of audit events generated.",
            )
            .sample(&Labels::new(), events);
        encoder
            .family(
                "apiserver_audit_error_total",
                MetricType::Counter,
                "Number of audit events that were dropped.",
            )
            .sample(&Labels::new().with("plugin", "log"), lost);
        out
    }
}

/// Creates the audit events of requests, once audit logging is enabled.
pub(crate) struct Auditor {
    audit: OnceLock<Arc<Audit>>,
    /// The authenticator, which identifies the real user behind a request that uses impersonation.
    authenticator: Arc<Authenticator>,
    /// Used to obtain the authorization decision and its reason, which are recorded as audit annotations.
    authorizer: Arc<Authorizer>,
}

impl Auditor {
    pub fn new(authenticator: Arc<Authenticator>, authorizer: Arc<Authorizer>) -> Auditor {
        Auditor {
            audit: OnceLock::new(),
            authenticator,
            authorizer,
        }
    }

    /// Enables audit logging. Only the first call has an effect.
    pub fn enable(&self, audit: Arc<Audit>) {
        self.audit.set(audit).ok();
    }

    /// Returns the audit policy and log, or `None` if audit logging is disabled.
    pub fn audit(&self) -> Option<&Arc<Audit>> {
        self.audit.get()
    }
}
