//! Shared code of `mesh top` and `mesh tap`: target selection, traffic queries and formatting.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde::de::DeserializeOwned;
use trireme_client::Client;
use trireme_dashboard::{QueryResponse, path_of};
use trireme_model::kinds::{self, Kind};
use trireme_proto_telemetry::report::Party;

use crate::connect::ClusterFlags;

#[derive(Args, Debug)]
pub struct Scope {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Namespace to observe [default: the context's namespace]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Observe all namespaces
    #[arg(long, short = 'A', conflicts_with_all = ["namespace", "target"])]
    all_namespaces: bool,
}

#[derive(Clone, Debug)]
pub struct Target {
    pub kind: &'static Kind,
    pub name: String,
}

pub fn target(text: &str) -> Result<Target> {
    let parts = text.split_once('/').filter(|(_, name)| !name.is_empty());
    let (kind, name) = parts.context("expected KIND/NAME, such as deploy/web")?;
    let kind = match kind {
        "deploy" | "deployment" | "deployments" => kinds::DEPLOYMENT,
        "sts" | "statefulset" | "statefulsets" => kinds::STATEFUL_SET,
        "ds" | "daemonset" | "daemonsets" => kinds::DAEMON_SET,
        "job" | "jobs" => kinds::JOB,
        "po" | "pod" | "pods" => kinds::POD,
        _ => bail!("unsupported kind {kind:?}: expected deploy, sts, ds, job or pod"),
    };
    Ok(Target {
        kind,
        name: name.to_owned(),
    })
}

pub struct Observer {
    client: Client,
    /// Namespace to observe; empty for all namespaces.
    pub namespace: String,
    /// The servers that contributed no traffic data to the response of the most recent traffic query.
    missing: BTreeSet<String>,
}

impl Scope {
    /// Returns an `Observer` that queries mesh traffic in the selected namespace, or in all namespaces. Fails if
    /// `target` does not exist, because a missing target would otherwise look like a target without traffic.
    pub async fn observer(self, target: Option<&Target>) -> Result<Observer> {
        let connection = self.cluster.connect()?;
        let client = connection.client()?;
        let namespace = connection.namespace(self.namespace.as_deref());
        let found = match target {
            Some(target) => client.get(target.kind, &namespace, &target.name).await,
            None => client.get(kinds::NAMESPACE, "", &namespace).await,
        };
        if let Err(error) = found
            && !error.is_forbidden()
        {
            return Err(error.into());
        }
        let namespace = if self.all_namespaces {
            String::new()
        } else {
            namespace
        };
        Ok(Observer {
            client,
            namespace,
            missing: BTreeSet::new(),
        })
    }
}

impl Observer {
    pub async fn query<T: DeserializeOwned>(
        &mut self,
        endpoint: &str,
        parameters: &[(&str, &str)],
    ) -> Result<T> {
        let path = path_of(
            endpoint,
            &[parameters, &[("namespace", self.namespace.as_str())]].concat(),
        );
        let json = match self.client.page(&path).await {
            Err(error) if error.is_not_found() => {
                bail!(
                    "the server runs a release that does not report mesh traffic; upgrade the server"
                )
            }
            json => json?,
        };
        let response: QueryResponse<T> =
            serde_json::from_slice(&json).context("failed to parse the server's response")?;
        for (server, reason) in &response.missing {
            if !self.missing.contains(server) {
                eprintln!("trireme: results omit the proxies connected to {server}: {reason}");
            }
        }
        self.missing = response.missing.into_keys().collect();
        Ok(response.found)
    }

    /// Returns the display name of a request's source or destination. The name includes the namespace if that differs
    /// from the namespace whose traffic is being shown.
    pub fn name(&self, peer: &Party) -> String {
        match peer.name.as_str() {
            "" => "-".to_owned(),
            name if peer.namespace == self.namespace => name.to_owned(),
            name => format!("{name}.{}", peer.namespace),
        }
    }
}

pub fn duration(milliseconds: f64) -> String {
    match milliseconds {
        ..10.0 => format!("{milliseconds:.1}ms"),
        10.0..1000.0 => format!("{milliseconds:.0}ms"),
        _ => format!("{:.1}s", milliseconds / 1e3),
    }
}
