//! `trireme chaos`: allows, runs and stops chaos experiments.

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use trireme_chaos::{ENABLE_ANNOTATION, ENABLED, Fault, INJECTED, PAUSE_ANNOTATION, RESULT_PREFIX};
use trireme_client::{Client, ListOptions, PatchType};
use trireme_model::kinds::{Kind, NAMESPACE};
use trireme_model::meta;

use crate::connect::ClusterFlags;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Allow chaos experiments in a namespace
    Enable {
        /// The namespace
        namespace: String,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Stop all faults: disable experiments in every namespace, and pause the existing ones
    Stop {
        /// Stop only this namespace
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Run a scenario on a live cluster, and compare the result with the simulation's prediction
    Run(trireme_simulation_flags::Run),
}

pub async fn run(options: Options) -> Result<()> {
    match options.command {
        Command::Enable { namespace, cluster } => {
            let object = json!({"metadata": {"name": namespace}});
            annotate(
                &cluster.client()?,
                NAMESPACE,
                &object,
                ENABLE_ANNOTATION,
                Some(ENABLED),
            )
            .await?;
            println!("Enabled chaos experiments in namespace {namespace}");
            Ok(())
        }
        Command::Stop { namespace, cluster } => stop(&cluster.client()?, namespace).await,
        Command::Run(_) => crate::simulator::exec(),
    }
}

async fn annotate(
    client: &Client,
    kind: &Kind,
    object: &Value,
    key: &str,
    value: Option<&str>,
) -> Result<Value, trireme_client::Error> {
    let patch = json!({"metadata": {"annotations": {key: value}}});
    client
        .patch(
            kind,
            meta::namespace(object),
            meta::name(object),
            "",
            PatchType::Merge,
            &patch,
        )
        .await
}

/// Continues after errors, so that the user stops everything that RBAC permits.
async fn stop(client: &Client, namespace: Option<String>) -> Result<()> {
    let mut errors = Vec::new();
    let mut disabled = 0;
    let mut paused = 0;
    let options = ListOptions {
        namespace,
        ..ListOptions::default()
    };
    for kind in [NAMESPACE]
        .into_iter()
        .chain(trireme_chaos::experiment_kinds())
    {
        let found = match &options.namespace {
            Some(name) if kind == NAMESPACE => client.get(kind, "", name).await.map(|it| vec![it]),
            _ => client.list(kind, &options).await.map(|it| it.items),
        };
        let (key, value, count) = match kind == NAMESPACE {
            true => (ENABLE_ANNOTATION, None, &mut disabled),
            false => (PAUSE_ANNOTATION, Some("true"), &mut paused),
        };
        errors.extend(found.as_ref().err().map(ToString::to_string));
        for object in found
            .iter()
            .flatten()
            .filter(|it| meta::annotation(it, key) != value)
        {
            match annotate(client, kind, object, key, value).await {
                Err(error) if !error.is_not_found() => errors.push(error.to_string()),
                _ => *count += 1,
            }
        }
    }

    println!("Disabled {disabled} namespace(s) and paused {paused} experiment(s)");
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Describes the faults of a pod, for `trireme explain`.
pub fn faults_of(pod: &Value) -> Vec<String> {
    let describe =
        |(id, fault): (String, Fault)| match meta::annotation(pod, &format!("{RESULT_PREFIX}{id}"))
        {
            Some(INJECTED) => format!("{fault} is active until {}", fault.until),
            result => format!(
                "{fault} is not injected: {}",
                result.unwrap_or("waiting for the node").escape_debug()
            ),
        };
    Fault::active(Some(&meta::annotations(pod)), trireme_client::now())
        .into_iter()
        .map(describe)
        .collect()
}
