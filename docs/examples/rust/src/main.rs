//! Example gRPC client: applies, watches, lists and deletes a ConfigMap with the client library that Trireme's own
//! components use. When configured with several servers, the client fails over between them. See
//! `docs/reference/grpc.md` for how to run it.

#![forbid(unsafe_code)]

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use trireme_client::{
    ApplyOptions, Client, ClientConfig, DeleteOptions, ListOptions, WatchEvent, WatchOptions,
    client_config,
};
use trireme_model::kinds::CONFIG_MAP;

/// Decodes a base64-encoded PEM field of a kubeconfig.
fn pem(part: &Value, field: &str) -> Result<String> {
    let text = part[field].as_str();
    let text = text.with_context(|| format!("kubeconfig has no {field} field"))?;
    Ok(String::from_utf8(STANDARD.decode(text)?)?)
}

fn connect(config: &Value) -> Result<Client> {
    let cluster = &config["clusters"][0]["cluster"];
    let user = &config["users"][0]["user"];
    let server = cluster["server"].as_str().unwrap_or_default();
    let server = server.strip_prefix("https://");
    let server = server.context("kubeconfig has no https:// server URL")?;
    let ca = pem(cluster, "certificate-authority-data")?;
    let certificate = pem(user, "client-certificate-data")?;
    let key = pem(user, "client-key-data")?;
    let tls = client_config(&ca, Some((&certificate, &key)))?;
    let servers = vec![server.to_owned()];
    Ok(Client::new(ClientConfig::new(servers, tls, "example"))?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let path = std::env::args_os().nth(1);
    let path = path.context("usage: configmaps CONFIG")?;
    let client = connect(&serde_json::from_slice(&std::fs::read(path)?)?)?;
    let colours = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "colours", "namespace": "default"},
        "data": {"sky": "blue"},
    });

    let dry_run = ApplyOptions {
        dry_run: true,
        ..ApplyOptions::default()
    };
    let dry_run_result = client.apply(CONFIG_MAP, &colours, &dry_run).await?;
    println!("tried: {}", dry_run_result["data"]);

    let options = ApplyOptions::default();
    let applied = client.apply(CONFIG_MAP, &colours, &options).await?;
    println!("applied: {}", applied["data"]);

    // Errors carry a standard Kubernetes `Status`.
    match client.create(CONFIG_MAP, "default", &colours).await {
        Err(error) => match error.status() {
            Some(status) => println!("refused: {}: {}", status.reason, status.message),
            None => bail!(error),
        },
        Ok(_) => bail!("creating a duplicate ConfigMap unexpectedly succeeded"),
    }

    let selector = "metadata.name=colours".to_owned();
    let watch_options = WatchOptions {
        namespace: Some("default".to_owned()),
        field_selector: selector.clone(),
        ..WatchOptions::default()
    };
    let mut watch = client.watch(CONFIG_MAP, &watch_options).await?;
    match watch
        .next()
        .await
        .context("watch closed before the first event")??
    {
        WatchEvent::Added(object) => println!("watched: ADDED {}", object["metadata"]["name"]),
        other => bail!("{other:?}"),
    }

    let list_options = ListOptions {
        namespace: Some("default".to_owned()),
        field_selector: selector,
        ..ListOptions::default()
    };
    let table = client.table(CONFIG_MAP, &list_options).await?;
    println!("shown: {}", table["rows"][0]["cells"][0]);

    let options = DeleteOptions::default();
    let deletion = client.delete(CONFIG_MAP, "default", "colours", &options);
    println!("deleted: {}", deletion.await?.deleted);
    Ok(())
}
