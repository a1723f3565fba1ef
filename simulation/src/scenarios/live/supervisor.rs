//! Aborts a live run whose experiments are stopped or have no effect, because its result would be misleading.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use trireme_client::Client;
use trireme_model::{kinds, meta};

use crate::scenarios::api::condition;
use crate::scenarios::created::{CreatedObject, CreatedObjects};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The run is aborted if an experiment is not in effect after this long.
const INJECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The run is aborted if the API server does not respond for this long.
const API_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks the namespace and the run's experiments in each interval. Returns only with the reason to abort the run.
pub async fn supervise(client: &Client, namespace: &str, created: &CreatedObjects) -> Result<()> {
    let mut injected = BTreeSet::new();
    loop {
        check_enabled(client, namespace).await?;

        let objects = created.remaining();
        for experiment in objects.iter().filter(|object| object.kind != kinds::POD) {
            // The driver may be creating or deleting the experiment.
            if let Ok(current) = client
                .get(experiment.kind, namespace, &experiment.name)
                .await
            {
                check_experiment(experiment, &current, &mut injected)?;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn check_enabled(client: &Client, namespace: &str) -> Result<()> {
    let object = timeout(API_TIMEOUT, client.get(kinds::NAMESPACE, "", namespace))
        .await
        .context("the API server does not respond")??;
    ensure!(
        trireme_chaos::is_enabled(&object),
        "chaos experiments were stopped in namespace {namespace}"
    );
    Ok(())
}

/// Checks the `current` state of an experiment. `injected` collects the experiments that have taken effect. Those are
/// only checked for a pause, because their pods may be replaced later.
fn check_experiment(
    experiment: &CreatedObject,
    current: &Value,
    injected: &mut BTreeSet<String>,
) -> Result<()> {
    let name = format!("{} {}", experiment.kind.kind(), experiment.name);
    let is_paused = meta::annotation(current, trireme_chaos::PAUSE_ANNOTATION) == Some("true");
    ensure!(!is_paused, "{name} was paused");

    let all_injected = condition(current, "AllInjected");
    if injected.contains(&name) || all_injected["status"] == "True" {
        injected.insert(name);
        return Ok(());
    }

    if let Some(reason) = all_injected["reason"].as_str() {
        bail!("{name} has no effect: {reason}");
    }
    ensure!(
        experiment.created_at.elapsed() < INJECTION_TIMEOUT,
        "{name} has no effect: a node does not respond"
    );
    Ok(())
}
