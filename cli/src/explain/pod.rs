//! `trireme explain pod/NAME`.

use anyhow::{Context, Result};
use trireme_client::Client;
use trireme_controllers::ObjectKey;
use trireme_controllers::schedule::{self, Explanation};

use super::{cluster, nodes};
use crate::output::Format;

pub async fn run(client: &Client, namespace: &str, name: &str, output: Format) -> Result<()> {
    let seen = cluster::read(client, &schedule::reads(), namespace).await?;
    let key = ObjectKey::new(namespace, name);
    let explanation = schedule::explain(&seen.view, &key)
        .with_context(|| format!("there is no pod {key} at revision {}", seen.revision))?;
    match output {
        Format::Text => print!("{}{}", text(&explanation, &seen.revision), seen.gaps()),
        Format::Json => println!("{:#}", seen.document("explanation", &explanation)?),
    }
    Ok(())
}

fn text(explanation: &Explanation, revision: &str) -> String {
    let pod = &explanation.pod;
    let message = explanation.message.as_deref().unwrap_or_default();
    let standing = match (&explanation.node, &explanation.next) {
        (Some(node), _) => format!("is on {node}; below, how it would be placed again"),
        (None, Some(next)) if message.is_empty() => {
            format!("waits for its turn, and goes to {next}")
        }
        (None, Some(next)) => format!("waits, and goes to {next}: {message}"),
        (None, None) => format!("waits: {message}"),
    };
    let parts = [
        format!("{pod} {standing}\nDecided at revision {revision}\n"),
        nodes::scores(explanation),
        nodes::refusals(explanation),
        nodes::help(explanation),
    ];
    let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join("\n")
}
