//! `pods/eviction`: deletes a pod subject to its PodDisruptionBudget. The budget is decremented in the transaction that
//! deletes the pod, so concurrent evictions cannot exceed it.

use serde_json::{Value, json};
use trireme_model::kinds::POD_DISRUPTION_BUDGET;
use trireme_model::meta;
use trireme_model::selector::LabelSelector;
use trireme_model::status::Status;
use trireme_state::{Compare, Operation as Change, Txn};

use crate::admission::{Operation, Options};
use crate::registry::verb::create::{check_type_of, set_request_namespace};
use crate::registry::verb::delete::propose;
use crate::registry::verb::guaranteed_update::{Proposal, guaranteed_update};
use crate::registry::verb::{Caller, Outcome};
use crate::request::clock;
use crate::request::delete_options::DeleteOptions;
use crate::request::params::{Params, WriteOptions};
use crate::request::route::Target;
use crate::storage::store::{Store, Stored};

/// Maximum number of evictions per PodDisruptionBudget (PDB) that the disruption controller has not confirmed yet, as
/// in Kubernetes.
const MAX_DISRUPTED_PODS: usize = 2000;
/// The `Retry-After` value of an eviction that is rejected because the disruption controller has not yet processed the
/// PodDisruptionBudget. The value matches Kubernetes.
const STALE_BUDGET_RETRY_SECONDS: u32 = 10;
const BUDGET_VIOLATION: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

pub(crate) async fn evict(
    caller: &Caller<'_>,
    target: &Target,
    mut eviction: Value,
    options: &WriteOptions,
) -> Result<Outcome, Status> {
    caller.authorize("create", target, None).await?;
    if meta::api_version(&eviction) == "policy/v1beta1" {
        eviction["apiVersion"] = "policy/v1".into();
    }
    check_type_of("policy/v1", "Eviction", &eviction)?;
    set_request_namespace(target, &mut eviction)?;

    let name = meta::name(&eviction);
    if !name.is_empty() && name != target.name {
        return Err(Status::bad_request(format!(
            "name in URL ({}) does not match name in Eviction object ({name})",
            target.name
        )));
    }

    let (eviction, feedback) = super::admit(caller, target, options, eviction).await?;
    let body = eviction.get("deleteOptions").cloned().unwrap_or_default();
    let mut deletion = DeleteOptions::parse(&body, &Params::default())?;
    deletion.dry_run |= options.dry_run;
    let write = caller.write(target, Operation::Delete, Options::Delete(&deletion));
    let now = clock::now();
    guaranteed_update(caller.registry, &write, |decisions, pod| {
        let budget_update = budget_txn(&caller.registry.store, pod, now)?;
        let (mut proposal, feedback) = propose(&write, &deletion, decisions, pod)?;
        match &mut proposal {
            Proposal::Unchanged => {}
            Proposal::Put { object, txn } => {
                set_disruption_target(object, now);
                join(txn, budget_update);
            }
            Proposal::Delete { txn, .. } => join(txn, budget_update),
        }
        Ok((proposal, feedback))
    })
    .await?;
    Ok(super::success(target, feedback))
}

fn join(txn: &mut Txn, budget_update: Txn) {
    txn.compare.extend(budget_update.compare);
    txn.success.extend(budget_update.success);
}

/// Returns a transaction that updates the pod's PodDisruptionBudget (PDB), provided that the PDB has not changed. The
/// caller commits it together with the eviction. Fails if the PDB does not allow the eviction.
fn budget_txn(store: &Store, pod: &Value, now: jiff::Timestamp) -> Result<Txn, Status> {
    let mut budget_update = Txn::default();
    let phase = pod["status"]["phase"].as_str().unwrap_or("");
    // Pending, finished and terminating pods are evicted without consulting a PDB.
    if matches!(phase, "Pending" | "Succeeded" | "Failed")
        || meta::deletion_timestamp(pod).is_some()
    {
        return Ok(budget_update);
    }

    let prefix = POD_DISRUPTION_BUDGET.prefix(Some(meta::namespace(pod)));
    let mut covering = Vec::new();
    for kv in store.read_prefix(&prefix)?.0 {
        let budget = Stored::new(&kv).value()?;
        if covers(&budget, pod) {
            covering.push((kv, budget));
        }
    }

    let Some((kv, mut budget)) = covering.pop() else {
        return Ok(budget_update);
    };
    if !covering.is_empty() {
        return Err(Status::new(
            500,
            "InternalError",
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
            None,
        ));
    }

    budget_update.compare.push(Compare::ModRevision {
        key: kv.key.clone(),
        equals: kv.mod_revision,
    });
    if !is_ready(pod) && allows_unready_eviction(&budget) {
        return Ok(budget_update);
    }

    consume_disruption(&mut budget, meta::name(pod), now)?;
    budget_update.success.push(Change::Put {
        key: kv.key,
        value: store.encode(&budget)?,
    });
    Ok(budget_update)
}

/// Returns true if the PDB selects the pod. A null selector matches nothing, and an empty one matches everything.
fn covers(budget: &Value, pod: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    !selector.is_null()
        && LabelSelector::from_json(selector).is_ok_and(|selector| selector.matches_object(pod))
}

fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready["status"] == "True")
}

fn condition<'a>(object: &'a Value, type_: &str) -> Option<&'a Value> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions
        .iter()
        .find(|condition| condition["type"] == type_)
}

fn number(status: &Value, field: &str) -> i64 {
    status[field].as_i64().unwrap_or(0)
}

/// Returns true if an unready pod can be evicted without consuming the disruption budget. By default, this is allowed
/// only if the PDB has its desired number of healthy pods, because otherwise the application may depend on a pod that
/// is still starting.
fn allows_unready_eviction(budget: &Value) -> bool {
    let status = &budget["status"];
    let healthy = number(status, "currentHealthy");
    let desired = number(status, "desiredHealthy");
    budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
        || desired > 0 && healthy >= desired
}

/// Decrements the number of disruptions that a PodDisruptionBudget allows, and records the evicted pod in
/// `status.disruptedPods` for the disruption controller.
fn consume_disruption(budget: &mut Value, pod: &str, now: jiff::Timestamp) -> Result<(), Status> {
    let name = meta::name(budget).to_owned();
    let generation = meta::generation(budget);
    let sync_failure = condition(budget, "DisruptionAllowed")
        .filter(|condition| condition["status"] == "False" && condition["reason"] == "SyncFailed")
        .and_then(|condition| condition["message"].as_str())
        .map(str::to_owned);
    let status = &mut budget["status"];
    if number(status, "observedGeneration") < generation {
        let message =
            format!("The disruption budget {name} is still being processed by the server.");
        return Err(budget_error(&message, STALE_BUDGET_RETRY_SECONDS));
    }

    let pending = status["disruptedPods"]
        .as_object()
        .map_or(0, serde_json::Map::len);
    if pending > MAX_DISRUPTED_PODS {
        let message =
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(Status::forbidden(POD_DISRUPTION_BUDGET, &name, message));
    }

    let allowed = number(status, "disruptionsAllowed");
    if allowed <= 0 {
        let healthy = number(status, "currentHealthy");
        let desired = number(status, "desiredHealthy");
        let message = match sync_failure {
            Some(failure) => format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {failure}"
            ),
            None if healthy <= desired => format!(
                "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
            ),
            None => {
                format!("The disruption budget {name} does not allow evicting pods currently")
            }
        };
        return Err(budget_error(&message, 0));
    }

    let at = meta::timestamp(now);
    status["disruptionsAllowed"] = (allowed - 1).into();
    status["disruptedPods"][pod] = at.as_str().into();
    if allowed == 1 {
        let conditions = status["conditions"].as_array_mut();
        for existing in conditions.into_iter().flatten() {
            if existing["type"] == "DisruptionAllowed" {
                existing["status"] = "False".into();
                existing["reason"] = "InsufficientPods".into();
                existing["lastTransitionTime"] = at.as_str().into();
            }
        }
    }
    Ok(())
}

fn budget_error(message: &str, retry_after_seconds: u32) -> Status {
    let mut details = json!({ "causes": [{ "reason": "DisruptionBudget", "message": message }] });
    if retry_after_seconds > 0 {
        details["retryAfterSeconds"] = retry_after_seconds.into();
    }
    Status::new(429, "TooManyRequests", BUDGET_VIOLATION, Some(details))
}

/// Sets the `DisruptionTarget` condition, from which the pod's controller learns that the pod was evicted.
fn set_disruption_target(pod: &mut Value, now: jiff::Timestamp) {
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting",
        "lastProbeTime": null,
        "lastTransitionTime": meta::timestamp(now),
    });
    let status = &mut pod["status"];
    match status["conditions"].as_array_mut() {
        Some(conditions) => {
            conditions.retain(|one| one["type"] != condition["type"]);
            conditions.push(condition);
        }
        None => status["conditions"] = json!([condition]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(status: Value) -> Value {
        json!({"metadata": {"name": "web", "generation": 2}, "spec": {}, "status": status})
    }

    fn cause(error: &Status) -> &str {
        let details = error.details.as_ref().unwrap();
        assert_eq!(details["causes"][0]["reason"], "DisruptionBudget");
        details["causes"][0]["message"].as_str().unwrap()
    }

    #[test]
    fn each_eviction_consumes_one_disruption() {
        let now = jiff::Timestamp::UNIX_EPOCH;
        let mut budget = budget(json!({"observedGeneration": 2, "disruptionsAllowed": 1,
            "currentHealthy": 3, "desiredHealthy": 2,
            "conditions": [{"type": "DisruptionAllowed", "status": "True", "reason": "SufficientPods"}]}));
        consume_disruption(&mut budget, "a", now).unwrap();
        assert_eq!(
            budget["status"]["disruptedPods"],
            json!({"a": "1970-01-01T00:00:00Z"})
        );
        assert_eq!(
            budget["status"]["conditions"][0]["reason"],
            "InsufficientPods"
        );
        let error = consume_disruption(&mut budget, "b", now).unwrap_err();
        assert_eq!((error.code, error.retry_after_seconds()), (429, None));
        assert_eq!(
            cause(&error),
            "The disruption budget web does not allow evicting pods currently"
        );
    }

    #[test]
    fn unprocessed_budget_allows_no_eviction() {
        let now = jiff::Timestamp::UNIX_EPOCH;
        let mut stale = budget(json!({"observedGeneration": 1, "disruptionsAllowed": 5}));
        let error = consume_disruption(&mut stale, "a", now).unwrap_err();
        assert_eq!(error.retry_after_seconds(), Some(10));
        let mut failed = budget(
            json!({"observedGeneration": 2, "disruptionsAllowed": 0, "conditions": [
            {"type": "DisruptionAllowed", "status": "False", "reason": "SyncFailed", "message": "why"}]}),
        );
        assert!(
            cause(&consume_disruption(&mut failed, "a", now).unwrap_err())
                .ends_with("failed sync: why")
        );
    }
}
