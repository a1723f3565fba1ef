//! One write, alone or in a transaction.

use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use trireme_model::meta;
use trireme_model::status::Status;
use trireme_proto::v2::operation::Request as Operation;
use trireme_proto::{v1, v2};

use super::{Call, Resolved, encoding, resolve};
use crate::endpoints::grpc::MESSAGE_OVERHEAD_BYTES;
use crate::endpoints::grpc::resources::{apply, create, delete, patch, update};
use crate::registry::verb::patch::ClientSideFields;
use crate::request::errors;

#[derive(Clone)]
pub struct Write {
    pub target: Resolved,
    pub operation: Operation,
    object: Option<v1::Object>,
}

pub fn verb(operation: &Operation) -> &'static str {
    match operation {
        Operation::Create(_) => "create",
        Operation::Update(_) => "update",
        Operation::Apply(_) => "apply",
        Operation::Patch(_) => "patch",
        Operation::Delete(_) => "delete",
    }
}

pub fn take_options(operation: &mut Operation) -> Option<v2::WriteOptions> {
    match operation {
        Operation::Create(it) | Operation::Update(it) | Operation::Apply(it) => it.options.take(),
        Operation::Patch(it) => it.options.take(),
        Operation::Delete(it) => it.options.take(),
    }
}

impl Write {
    pub async fn new(call: &Call, mut operation: Operation) -> Result<Write, Status> {
        let limit = call.handler.limits.max_object_bytes;
        if operation.encoded_len() > limit + MESSAGE_OVERHEAD_BYTES {
            return Err(errors::too_large(limit));
        }
        let (target, object) = match &mut operation {
            Operation::Patch(request) => (request.target.take(), None),
            Operation::Delete(request) => (request.target.take(), None),
            Operation::Create(request) | Operation::Update(request) | Operation::Apply(request) => {
                let (object, json) = encoding::decode(request.object.take()).await?;
                let mut target = request.target.take().unwrap_or_default();
                for (field, default) in [
                    (&mut target.api_version, meta::api_version(&object)),
                    (&mut target.kind, meta::kind(&object)),
                    (&mut target.namespace, meta::namespace(&object)),
                    (&mut target.name, meta::name(&object)),
                ] {
                    if field.is_empty() {
                        *field = default.into();
                    }
                }
                (Some(target), Some(v1::Object { json }))
            }
        };
        Ok(Write {
            target: resolve(call, target).await?,
            operation,
            object,
        })
    }

    pub fn run<'a>(
        self,
        call: &'a mut Call,
        options: &v2::WriteOptions,
    ) -> BoxFuture<'a, Result<v1::Object, Status>> {
        let Write {
            target:
                Resolved {
                    resource,
                    namespace,
                    name,
                    ..
                },
            operation,
            object,
        } = self;
        let v2::WriteOptions {
            dry_run,
            field_manager,
            force,
            validation,
            ..
        } = options.clone();
        let client_side_fields = if options.migrate_client_side {
            ClientSideFields::Migrate
        } else {
            ClientSideFields::Keep
        };

        match operation {
            Operation::Create(_) => create(
                call,
                v1::CreateRequest {
                    resource,
                    namespace,
                    name,
                    object,
                    dry_run,
                    field_manager,
                    validation,
                },
            )
            .boxed(),
            Operation::Update(_) => update(
                call,
                v1::UpdateRequest {
                    resource,
                    namespace,
                    name,
                    object,
                    dry_run,
                    field_manager,
                    validation,
                },
            )
            .boxed(),
            Operation::Apply(_) => apply(
                call,
                v1::ApplyRequest {
                    resource,
                    namespace,
                    name,
                    object,
                    dry_run,
                    field_manager,
                    validation,
                    force,
                },
                client_side_fields,
            )
            .boxed(),
            Operation::Patch(it) => patch(
                call,
                v1::PatchRequest {
                    resource,
                    namespace,
                    name,
                    r#type: it.r#type,
                    patch: it.patch,
                    dry_run,
                    field_manager,
                    validation,
                },
            )
            .boxed(),
            Operation::Delete(it) => {
                let request = v1::DeleteRequest {
                    resource,
                    namespace,
                    name,
                    dry_run,
                    grace_period_seconds: it.grace_period_seconds,
                    propagation_policy: it.propagation_policy,
                    uid: it.uid,
                    resource_version: it.resource_version,
                };
                delete(call, request)
                    .map_ok(|response| response.object.unwrap_or_default())
                    .boxed()
            }
        }
    }
}
