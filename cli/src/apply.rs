//! `trireme apply --atomic`: server-side apply of many objects in one transaction.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use serde_json::Value;
use trireme_client::v2::operation_result::Effect;
use trireme_client::{Error, manifests, v2};
use trireme_model::{meta, schema};

use crate::connect::ClusterFlags;

/// The admission of other objects reads these kinds, so they come first.
const FIRST_KINDS: [&str; 11] = [
    "Namespace",
    "ResourceQuota",
    "LimitRange",
    "PriorityClass",
    "RuntimeClass",
    "StorageClass",
    "IngressClass",
    "ServiceAccount",
    "ConfigMap",
    "ClusterRole",
    "Role",
];
/// The server's limit for a transaction.
const MAX_BYTES: usize = 8 << 20;
/// Longer than the server's own timeout.
const TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Args, Debug)]
pub struct Options {
    /// Apply all objects or none. To apply objects one by one, use kubectl.
    #[arg(long, required = true)]
    atomic: bool,
    /// A manifest, a directory of manifests with its subdirectories, or - for standard input. May be repeated.
    #[arg(long, short, required = true, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// Namespace of the objects that name none. The default is that of the kubeconfig context.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Run authorization and admission, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Name of the manager that owns the applied fields. The default is that of `kubectl apply --server-side`.
    #[arg(long, default_value = "kubectl", value_name = "NAME")]
    field_manager: String,
    /// Take over fields that other managers own.
    #[arg(long)]
    force_conflicts: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Returns each object with its location, in the order of application.
fn read(paths: &[PathBuf]) -> Result<Vec<(String, Value)>> {
    let mut objects = Vec::new();
    let mut bytes = 0;
    for file in manifests::read_all(paths)? {
        let (name, text) = file?;
        for (number, document) in schema::parse_documents(&text) {
            let location = format!("{name}, document {number}");
            let (object, duplicates) = document.context(location.clone())?;
            if let Some(duplicate) = duplicates.first() {
                bail!("{location}: {duplicate}");
            }
            bytes += object.to_string().len();
            ensure!(
                bytes <= MAX_BYTES,
                "the objects exceed the limit of {} MiB for a transaction",
                MAX_BYTES >> 20
            );
            let items = object["items"]
                .as_array()
                .filter(|_| meta::kind(&object).ends_with("List"))
                .cloned();
            objects.extend(
                items
                    .unwrap_or_else(|| vec![object])
                    .into_iter()
                    .map(|it| (location.clone(), it)),
            );
        }
    }

    ensure!(!objects.is_empty(), "found no objects to apply");
    objects.sort_by_key(|it| {
        FIRST_KINDS
            .iter()
            .position(|kind| it.1["kind"] == *kind)
            .unwrap_or(usize::MAX)
    });
    Ok(objects)
}

fn explain(error: Error, objects: &[(String, Value)]) -> anyhow::Error {
    let located = error.status().and_then(|status| {
        let index = status.details.as_ref()?["operation"].as_u64()?;
        Some(format!(
            "{}: {}",
            objects.get(index as usize)?.0,
            status.message.split_once(": ")?.1
        ))
    });
    match located {
        Some(message) => anyhow!("nothing was applied: {message}"),
        None if error.is_outcome_unknown() => {
            anyhow!("either all objects were applied or none; run the command again: {error}")
        }
        None if error.is_unknown_call() => anyhow!(
            "nothing was applied: the server does not support transactions; finish its upgrade first"
        ),
        None => anyhow!("nothing was applied: {error}"),
    }
}

pub async fn run(options: Options) -> Result<()> {
    let objects = read(&options.filename)?;
    let mut connection = options.cluster.connect()?;
    let mut operations = Vec::new();
    connection.config.deadline = TIMEOUT;
    for (location, object) in &objects {
        let own = Some(meta::namespace(object)).filter(|it| !it.is_empty());
        if let Some((own, flag)) = own.zip(options.namespace.as_deref()) {
            ensure!(
                own == flag,
                "{location}: the namespace {own:?} does not match --namespace {flag}"
            );
        }
        let target = v2::Reference {
            namespace: connection.namespace(own.or(options.namespace.as_deref())),
            ..Default::default()
        };
        let object = v2::Object {
            content: Some(v2::object::Content::Json(object.to_string().into())),
        };
        operations.push(v2::Operation {
            request: Some(v2::operation::Request::Apply(v2::WriteRequest {
                object: Some(object),
                target: Some(target),
                options: None,
            })),
        });
    }

    let write = v2::WriteOptions {
        dry_run: options.dry_run,
        field_manager: options.field_manager,
        force: options.force_conflicts,
        json: true,
        ..Default::default()
    };
    let transaction = v2::TransactRequest {
        operations,
        options: Some(write),
        preconditions: Vec::new(),
    };
    let (reply, warnings) = connection
        .client()?
        .transact(transaction)
        .await
        .map_err(|error| explain(error, &objects))?;
    warnings.iter().for_each(|it| eprintln!("Warning: {it}"));
    for ((_, object), result) in objects.iter().zip(reply.results) {
        let effect = match result.effect() {
            Effect::Created => "created",
            Effect::Unchanged => "unchanged",
            _ => "configured",
        };
        let suffix = if options.dry_run { " (dry run)" } else { "" };
        // The transaction has succeeded even if standard output is closed.
        writeln!(
            std::io::stdout(),
            "{}/{} {effect}{suffix}",
            meta::kind(object).to_lowercase(),
            meta::name(object)
        )
        .ok();
    }
    Ok(())
}
