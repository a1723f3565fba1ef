//! Atomic transactions over several objects. The operations run in order on [staged](staging) state, and their writes are
//! committed as one Raft command. If another write came first, all operations run again.

use std::collections::BTreeSet;

use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_proto::v2;
use trireme_proto::v2::operation_result::Effect;
use trireme_state::Command;

use super::write::{self, Write};
use super::{Call, Resolved, Service, encoding, resolve};
use crate::registry::verb::attempts::Attempts;
use crate::registry::verb::check_preconditions;
use crate::registry::verb::guaranteed_update::wait_until_effective;
use crate::request::offload;
use crate::storage::store::staging;

/// The limit for operations and preconditions together. The largest public Helm charts have a few hundred objects.
const MAX_ITEMS: usize = 1000;
/// In flow control, a transaction takes one seat for this many items, so at most as many seats as a large list.
const ITEMS_PER_SEAT: usize = 100;

struct Transaction {
    preconditions: Vec<(Resolved, v2::Precondition)>,
    writes: Vec<Write>,
    options: v2::WriteOptions,
}

/// Adds the position of an operation or a precondition to its error.
fn at(list: &'static str, index: usize) -> impl Fn(Status) -> Status {
    move |mut status| {
        status.message = format!("{list}s[{index}]: {}", status.message);
        meta::map_mut(status.details.get_or_insert_default()).insert(list.into(), index.into());
        status
    }
}

fn subresource(target: &Resolved) -> &str {
    target
        .resource
        .as_ref()
        .map_or("", |resource| &resource.subresource)
}

fn check_stored(target: &Resolved) -> Result<(), Status> {
    let is_stored =
        !(target.kind.is_virtual() || target.kind.is_computed() || target.kind.is_metrics());
    match is_stored && ["", "status", "scale"].contains(&subresource(target)) {
        true => Ok(()),
        false => Err(Status::bad_request(
            "a transaction supports only stored objects, and the subresources status and scale",
        )),
    }
}

pub async fn run(
    service: &Service,
    call: &mut Call,
    request: v2::TransactRequest,
) -> Result<v2::TransactReply, Status> {
    let count = request.operations.len() + request.preconditions.len();
    if !(1..=MAX_ITEMS).contains(&count) {
        return Err(Status::bad_request(format!(
            "the transaction has {count} operations and preconditions; expected 1 to {MAX_ITEMS}"
        )));
    }

    let registry = &service.handler.registry;
    let mut parts = Vec::new();
    let arrival = call.enqueue_with_seats(&None, "", count.div_ceil(ITEMS_PER_SEAT) as u64);
    let committing = async {
        offload::leave_runtime().await;
        let transaction = Transaction::new(call, request).await?;
        let mut attempts = Attempts::begin(&registry.admission).await?;
        let conflict = || {
            Status::new(
                409,
                "Conflict",
                "the transaction conflicts with concurrent writes, so nothing was written",
                None,
            )
        };
        loop {
            attempts.refresh(&registry.store).await?;
            if registry.store.replica().cluster_version()
                < Command::Sequence(Default::default()).required_version()
            {
                return Err(Status::new(
                    412,
                    "PreconditionFailed",
                    "transactions are not available until the upgrade is finalized; see `trireme status`",
                    None,
                ));
            }
            if let Some(results) = transaction.attempt(call, &mut parts).await? {
                return Ok((results, transaction.options.json));
            }
            finish(&mut parts, Err(&conflict()));
            if !attempts.on_conflict().await {
                return Err(conflict());
            }
        }
    };

    let result = service.run_with_limits(arrival, committing).await;
    call.warnings = parts
        .iter()
        .flat_map(|part| part.warnings.clone())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    finish(
        &mut parts,
        result.as_ref().map(|committed| &committed.0[..]),
    );

    let (results, as_json) = result?;
    let results = results.iter().map(|(effect, object)| {
        Ok(v2::OperationResult {
            effect: *effect as i32,
            object: Some(encoding::encode_value(object, as_json)?),
        })
    });
    Ok(v2::TransactReply {
        results: results.collect::<Result<_, Status>>()?,
    })
}

/// Records each operation in the audit log and the metrics, with the outcome of the whole attempt.
fn finish(parts: &mut Vec<Call>, outcome: Result<&[(Effect, Value)], &Status>) {
    for (index, mut part) in parts.drain(..).enumerate() {
        let result = outcome.map_err(Status::clone);
        part.record_metrics(&result);
        if let Some(entry) = part.audit_entry.take() {
            entry.finish_call(&result, |all| Some(all.get(index)?.1.clone()));
        }
    }
}

async fn check(
    call: &mut Call,
    target: &Resolved,
    precondition: &v2::Precondition,
) -> Result<(), Status> {
    let target = call
        .object(&target.resource, &target.namespace, &target.name)
        .await?;
    call.caller().authorize("get", &target, None).await?;
    let stored = call.handler.registry.store.read(&target.key())?;
    staging::expect(
        target.key().as_bytes(),
        stored.as_ref().map_or(0, |stored| stored.mod_revision),
    );
    let failed = |reason| Err(Status::conflict(&target.kind, &target.name, reason));
    match (stored, precondition.absent) {
        (None, true) => Ok(()),
        (None, false) => failed("Precondition failed: the object does not exist"),
        (Some(_), true) => failed("Precondition failed: the object exists"),
        (Some(stored), false) => check_preconditions(
            &target.kind,
            &stored.value()?,
            &precondition.uid,
            &precondition.resource_version,
        ),
    }
}

impl Transaction {
    async fn new(call: &Call, request: v2::TransactRequest) -> Result<Transaction, Status> {
        let mut preconditions = Vec::new();
        let mut writes = Vec::new();
        let mut seen = BTreeSet::new();
        for (index, mut precondition) in request.preconditions.into_iter().enumerate() {
            let target = resolve(call, precondition.target.take())
                .await
                .and_then(|target| check_stored(&target).map(|()| target));
            preconditions.push((target.map_err(at("precondition", index))?, precondition));
        }

        for (index, operation) in request.operations.into_iter().enumerate() {
            let parsing = async {
                let mut operation = operation
                    .request
                    .ok_or_else(|| Status::bad_request("request: Required value"))?;
                if write::take_options(&mut operation).is_some() {
                    return Err(Status::bad_request(
                        "set the options on the transaction, not on its operations",
                    ));
                }
                let write = Write::new(call, operation).await?;
                let Resolved {
                    kind,
                    namespace,
                    name,
                    ..
                } = &write.target;
                if !name.is_empty()
                    && !seen.insert((
                        kind.key(namespace, name),
                        subresource(&write.target).to_owned(),
                    ))
                {
                    return Err(Status::bad_request(format!(
                        "{} {name:?} appears twice in the transaction",
                        kind.kind()
                    )));
                }
                check_stored(&write.target).map(|()| write)
            };
            writes.push(parsing.await.map_err(at("operation", index))?);
        }

        Ok(Transaction {
            preconditions,
            writes,
            options: request.options.unwrap_or_default(),
        })
    }

    async fn stage(&self, call: &Call, parts: &mut Vec<Call>) -> Result<Vec<Value>, Status> {
        for (index, (target, precondition)) in self.preconditions.iter().enumerate() {
            let mut part = call.part("get");
            let result = check(&mut part, target, precondition).await;
            finish(&mut vec![part], result.as_ref().map(|()| &[][..]));
            result.map_err(at("precondition", index))?;
        }
        let mut objects = Vec::new();
        for (index, write) in self.writes.iter().enumerate() {
            parts.push(call.part(write::verb(&write.operation)));
            let object = write
                .clone()
                .run(&mut parts[index], &self.options)
                .await
                .map_err(at("operation", index))?;
            objects.push(encoding::parse(&object).await?);
            // Let other requests use the thread.
            tokio::task::yield_now().await;
        }
        Ok(objects)
    }

    /// Returns `None` after a conflict with another write.
    async fn attempt(
        &self,
        call: &Call,
        parts: &mut Vec<Call>,
    ) -> Result<Option<Vec<(Effect, Value)>>, Status> {
        let (objects, stage) = staging::collect(self.stage(call, parts)).await;
        let objects = objects?;
        let registry = &call.handler.registry;
        let mut results = Vec::new();
        let committed = if self.options.dry_run {
            Some(Default::default())
        } else {
            stage.commit(&registry.store).await?
        };

        let Some(revisions) = committed else {
            return Ok(None);
        };
        for (Write { target, .. }, mut object) in self.writes.iter().zip(objects) {
            let key = target.kind.key(&target.namespace, meta::name(&object));
            let effect = match stage.effect(key.as_bytes()) {
                None => Effect::Unchanged,
                Some((_, false)) => Effect::Deleted,
                Some((false, true)) => Effect::Created,
                Some((true, true)) => Effect::Updated,
            };
            if let Some(revision) = revisions.get(key.as_bytes()) {
                meta::set_resource_version(&mut object, &revision.to_string());
                wait_until_effective(registry, &target.kind, *revision).await;
            } else if effect != Effect::Unchanged {
                meta::clear_resource_version(&mut object);
            }
            results.push((effect, object));
        }
        Ok(Some(results))
    }
}
