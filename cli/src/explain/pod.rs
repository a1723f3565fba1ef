//! `trireme explain pod/NAME`: explains a pod's scheduling.

use anyhow::{Context, Result};
use trireme_client::Client;
use trireme_controllers::ObjectKey;
use trireme_controllers::scheduler::{self, Explanation};

use super::{cluster, nodes};
use crate::output::Format;

pub async fn run(client: &Client, namespace: &str, name: &str, output: Format) -> Result<()> {
    let snapshot = cluster::read(client, &scheduler::required_kinds(), namespace).await?;
    let key = ObjectKey::new(namespace, name);
    let explanation = scheduler::explain(&snapshot.view, &key)
        .with_context(|| format!("pod {key} not found at revision {}", snapshot.revision))?;
    let pod = client.get(trireme_model::kinds::POD, namespace, name).await;
    let faults = pod
        .as_ref()
        .map(crate::chaos::faults_of)
        .unwrap_or_default();
    match output {
        Format::Text => {
            print!(
                "{}{}",
                text(&explanation, &snapshot.revision),
                snapshot.unreadable_footer()
            );
            if !faults.is_empty() {
                println!("\nChaos experiments:\n  {}", faults.join("\n  "));
            }
        }
        Format::Json => {
            let mut document = snapshot.document("explanation", &explanation)?;
            document["faults"] = faults.into();
            println!("{document:#}");
        }
    }
    Ok(())
}

fn text(explanation: &Explanation, revision: &str) -> String {
    let pod = &explanation.pod;
    let message = explanation.message.as_deref().unwrap_or_default();
    let state = match (&explanation.node, &explanation.next) {
        (Some(node), _) => {
            format!("is on {node}; the scores below show how it would be scheduled now")
        }
        (None, Some(next)) if message.is_empty() => {
            format!("is queued and will be scheduled to {next}")
        }
        (None, Some(next)) => format!("is pending and will be scheduled to {next}: {message}"),
        (None, None) => format!("is pending: {message}"),
    };
    let parts = [
        format!("{pod} {state}\nEvaluated at revision {revision}\n"),
        nodes::scores(explanation),
        nodes::rejections(explanation),
        nodes::suggestions(explanation),
    ];
    let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join("\n")
}
