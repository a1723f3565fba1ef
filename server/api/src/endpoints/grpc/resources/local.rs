//! In-process writes for the server's own controllers. They pass the same flow control, authorization, admission, audit
//! log and metrics as gRPC calls, but the objects are not encoded for a connection.

use std::net::Ipv4Addr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, complexity};
use trireme_proto::v1;
use trireme_state::Revision;

use super::{Call, Service, delete_options};
use crate::endpoints::Handler;
use crate::filters::audit::Peer;
use crate::registry::subresource::binding;
use crate::registry::verb::create::{CreateRequest, create};
use crate::registry::verb::patch::{PatchRequest, PatchType, patch};
use crate::registry::verb::update::{UpdateRequest, update};
use crate::registry::verb::{Outcome, delete};
use crate::request::delete_options::DeleteOptions;
use crate::request::identity::Identity;
use crate::storage::store::Freshness;

const USER_AGENT: &str = "trireme";

#[derive(Clone)]
pub struct LocalClient {
    handler: Arc<Handler>,
    identity: Identity,
}

pub struct LocalWrite {
    pub kind: Kind,
    pub namespace: String,
    /// Empty for the creation of an object.
    pub name: String,
    pub subresource: &'static str,
    pub field_manager: &'static str,
    pub verb: LocalVerb,
}

pub enum LocalVerb {
    /// Creates an object or a pod's `binding`.
    Create(Value),
    Update(Value),
    MergePatch(Value),
    /// An empty `uid` or `resource_version` is not checked.
    Delete {
        uid: String,
        resource_version: String,
        grace_seconds: Option<u64>,
        propagation: &'static str,
    },
}

impl LocalClient {
    pub(crate) fn new(handler: Arc<Handler>, identity: Identity) -> LocalClient {
        LocalClient { handler, identity }
    }

    /// Performs a write, and returns the resulting revision of the object. A binding returns no revision.
    pub fn write(&self, write: LocalWrite) -> BoxFuture<'_, Result<Option<Revision>, Status>> {
        let running = Box::pin(self.clone().run(write));
        Box::pin(self.handler.registry.store.offloader().run(running))
    }

    /// Returns the resource name of the first of these stored kinds that has an object in `namespace`, or anywhere if
    /// that is `None`. The read is linearizable. A list request for each kind would delay other clients while many
    /// namespaces are deleted.
    pub async fn first_nonempty_resource(
        &self,
        kinds: &[Kind],
        namespace: Option<&str>,
    ) -> Result<Option<String>, Status> {
        let store = &self.handler.registry.store;
        store.ensure_fresh(Freshness::Linearizable).await?;
        for kind in kinds {
            if store.has_prefix(&kind.prefix(namespace))? {
                return Ok(Some(kind.group_resource()));
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(None)
    }

    async fn run(self, write: LocalWrite) -> Result<Option<Revision>, Status> {
        let service = Service::new(self.handler.clone());
        let mut call = Call {
            handler: self.handler,
            identity: self.identity,
            agent: USER_AGENT.to_owned(),
            verb: match write.verb {
                LocalVerb::Create(_) => "create",
                LocalVerb::Update(_) => "update",
                LocalVerb::MergePatch(_) => "patch",
                LocalVerb::Delete { .. } => "delete",
            },
            resource: Default::default(),
            started: tokio::time::Instant::now(),
            peer: Some(Peer(Ipv4Addr::LOCALHOST.into())),
            impersonator: None,
            audit_entry: None,
            path: super::PATH.into(),
            warnings: Vec::new(),
        };

        let resource = Some(v1::Resource {
            group: write.kind.group().to_owned(),
            version: write.kind.version().to_owned(),
            resource: write.kind.plural().to_owned(),
            subresource: write.subresource.to_owned(),
        });
        let arrival = call.enqueue(&resource, &write.namespace);
        let performing = Box::pin(perform(&mut call, &resource, write));
        let result = service.run_with_limits(arrival, performing).await;
        if let Some(entry) = call.audit_entry.take() {
            entry.finish_call(&result, |outcome| {
                outcome.document.clone().into_value().ok()
            });
        }
        call.record_metrics(&result);
        Ok(result?.document.resource_version().parse().ok())
    }
}

async fn perform(
    call: &mut Call,
    resource: &Option<v1::Resource>,
    write: LocalWrite,
) -> Result<Outcome, Status> {
    let target = call.target(resource, &write.namespace, &write.name).await?;
    if let LocalVerb::Create(object) | LocalVerb::Update(object) | LocalVerb::MergePatch(object) =
        &write.verb
    {
        if let Some(entry) = &mut call.audit_entry {
            entry.record_request(object);
        }
        call.caller().begin_write(call.verb, &target, &[]).await?;
        complexity::check(object)?;
    }

    let options = call.options(
        false,
        write.field_manager.to_owned(),
        v1::Validation::Strict.into(),
    );
    let caller = call.caller();
    let duplicates = Vec::new();
    // Each verb's future is boxed, so that a write does not allocate and copy the state of the largest one.
    match write.verb {
        LocalVerb::Create(object) => match write.subresource {
            "" => {
                let request = CreateRequest {
                    target,
                    object,
                    duplicates,
                    options,
                };
                Box::pin(create(&caller, request)).await
            }
            "binding" => Box::pin(binding::bind(&caller, &target, object, &options)).await,
            _ => Err(Status::method_not_allowed_here()),
        },
        LocalVerb::Update(object) => {
            let request = UpdateRequest {
                target,
                object,
                duplicates,
                options,
            };
            Box::pin(update(&caller, request)).await
        }
        LocalVerb::MergePatch(object) => {
            let request = PatchRequest {
                target,
                patch_type: PatchType::Merge,
                patch: object,
                duplicates,
                options,
            };
            Box::pin(patch(&caller, request)).await
        }
        LocalVerb::Delete {
            uid,
            resource_version,
            grace_seconds,
            propagation,
        } => {
            let options = DeleteOptions {
                uid,
                resource_version,
                ..delete_options(grace_seconds, propagation, false)?
            };
            Box::pin(delete::delete(&caller, &target, &options)).await
        }
    }
}
