//! Model of the Eviction API: deletes a pod if its PodDisruptionBudget allows it, and records the disruption in the
//! budget.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::selector::LabelSelector;
use trireme_model::{kinds, meta};

use super::machines::set_condition;
use super::{Id, Rejection, World, is_ready};

fn covers(budget: &Value, pod: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    meta::namespace(budget) == meta::namespace(pod)
        && !selector.is_null()
        && LabelSelector::from_json(selector).is_ok_and(|selector| selector.matches_object(pod))
}

impl World {
    /// Evicts a pod as `kubectl drain` does.
    ///
    /// # Errors
    /// Returns [`Rejection::Forbidden`] if the pod's budget allows no disruption.
    pub fn evict(&mut self, namespace: &str, name: &str) -> Result<(), Rejection> {
        let id = (kinds::POD.clone(), ObjectKey::new(namespace, name));
        let mut pod = self.objects.get(&id).cloned().ok_or(Rejection::NotFound)?;
        let runs = pod["status"]["phase"] == "Running" && meta::deletion_timestamp(&pod).is_none();
        if runs {
            let now = meta::timestamp(self.now);
            let budgets = self.entries(kinds::POD_DISRUPTION_BUDGET);
            let covering = budgets.filter(|(_, budget)| covers(budget, &pod));
            let covering: Vec<(Id, Value)> = covering
                .map(|(id, budget)| (id.clone(), budget.clone()))
                .collect();
            for (id, mut budget) in covering {
                if is_ready(&pod) || !has_enough_healthy(&budget) {
                    consume_disruption(&mut budget, name, &now)?;
                    self.store(id, budget);
                }
            }
            set_condition(&mut pod, "DisruptionTarget", true, &now);
            self.store(id.clone(), pod);
        }
        self.delete(kinds::POD, id.1, None, "Background")
    }
}

/// Returns true if the PodDisruptionBudget's `desiredHealthy` is above zero and `currentHealthy` has reached it. In
/// that case, an unready pod can be evicted without reducing `disruptionsAllowed`.
fn has_enough_healthy(budget: &Value) -> bool {
    let count = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    count("desiredHealthy") > 0 && count("currentHealthy") >= count("desiredHealthy")
}

fn consume_disruption(budget: &mut Value, pod: &str, at: &str) -> Result<(), Rejection> {
    let counted = budget["status"]["observedGeneration"].as_i64() >= Some(meta::generation(budget));
    let allowed = budget["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
    if !counted || allowed <= 0 {
        let reason = format!(
            "disruption budget {} allows no disruptions",
            meta::name(budget)
        );
        return Err(Rejection::Forbidden(reason));
    }
    budget["status"]["disruptionsAllowed"] = json!(allowed - 1);
    budget["status"]["disruptedPods"][pod] = json!(at);
    Ok(())
}
