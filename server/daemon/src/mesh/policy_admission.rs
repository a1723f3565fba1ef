//! The admission plugin that rejects a write after which a mesh security policy could not be enforced.

use std::sync::Arc;

use serde_json::Value;
use trireme_api::{ExternalPlugin, Operation, Review};
use trireme_mesh::policy_gap::{self, Objects, POLICY_KINDS};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_raft::Replica;
use trireme_state::{RangeError, RangeRequest};

use crate::runtime::threads;
use crate::storage::stored;

#[derive(Clone)]
pub struct PolicyTargets {
    pub replica: Arc<Replica>,
}

impl PolicyTargets {
    fn range(kind: &Kind, namespace: Option<&str>) -> RangeRequest {
        let (start, end) = stored::prefix_range(&kind.prefix(namespace));
        RangeRequest {
            start,
            end,
            skip_count: true,
            ..RangeRequest::default()
        }
    }

    fn may_have_objects(&self, kind: &Kind) -> bool {
        let request = RangeRequest {
            limit: 1,
            ..PolicyTargets::range(kind, None)
        };
        let reply = self.replica.range(&request);
        !reply.is_ok_and(|reply| reply.kvs.is_empty())
    }
}

/// Returns true if the text of a stored policy can contain `targetRef` or `targetRefs`.
fn mentions_targets(policy: &[u8]) -> bool {
    std::str::from_utf8(policy).is_ok_and(|text| text.contains("\"targetRef"))
}

impl Objects for PolicyTargets {
    type Error = RangeError;

    fn list(&self, kind: &Kind, namespace: Option<&str>) -> Result<Vec<Value>, RangeError> {
        let mut kvs = self
            .replica
            .range(&PolicyTargets::range(kind, namespace))?
            .kvs;
        if POLICY_KINDS.contains(&kind) {
            kvs.retain(|kv| mentions_targets(&kv.value));
        }
        Ok(kvs.iter().filter_map(stored::object).collect())
    }

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Value> {
        stored::get(&self.replica, kind, namespace, name)
    }
}

#[tonic::async_trait]
impl ExternalPlugin for PolicyTargets {
    fn name(&self) -> &str {
        "PolicyTargets"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let is_write = matches!(review.operation(), Operation::Create | Operation::Update);
        is_write
            && review.subresource().is_empty()
            && policy_gap::checked_kind(review.kind()).is_some_and(|kind| {
                POLICY_KINDS.contains(&kind)
                    || POLICY_KINDS.iter().any(|kind| self.may_have_objects(kind))
            })
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let Some(kind) = policy_gap::checked_kind(review.kind()) else {
            return Ok(());
        };
        let objects = self.clone();
        let object = review.object().clone();
        let check = threads::blocking(move || policy_gap::opened_by(&objects, kind, &object));
        match check.await {
            Some(Ok(None)) => Ok(()),
            Some(Ok(Some(gap))) => {
                let reason = format!(
                    "{} {} would not be enforced for {}",
                    gap.policy_kind, gap.policy, gap.description
                );
                Err(Status::forbidden(review.kind(), review.name(), &reason))
            }
            Some(Err(error)) => Err(Status::internal(format!(
                "failed to read the mesh policies: {error}"
            ))),
            None => Err(Status::internal("the server is stopping")),
        }
    }
}
