//! `trireme apply --atomic`: server-side apply of many objects in one transaction.

mod warnings;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use serde_json::Value;
use trireme_client::manifests::{Selection, Traversal};
use trireme_client::v2::operation_result::Effect;
use trireme_client::{Error, v2};
use trireme_model::{manifest, meta};
use trireme_simulation_flags::DirectoryFlags;

use crate::connect::{ClusterFlags, Connection};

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
const MAX_TRANSACTION_BYTES: usize = 8 << 20;
/// Longer than the server's own timeout.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Args, Debug)]
pub struct Options {
    /// Apply all objects or none. To apply objects one by one, use kubectl.
    #[arg(long, required = true)]
    atomic: bool,
    /// A manifest, a directory of manifests with its subdirectories, or - for standard input. May be repeated.
    #[arg(long, short, required = true, value_name = "PATH")]
    filename: Vec<PathBuf>,
    #[command(flatten)]
    directories: DirectoryFlags,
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

/// An object to apply.
struct Manifest {
    /// The file and the document that contain the object, for error messages.
    location: String,
    object: Value,
}

pub async fn run(options: Options) -> Result<()> {
    let manifests = read_manifests(select_files(&options)?)?;
    let mut connection = options.cluster.connect()?;
    connection.config.deadline = TRANSACTION_TIMEOUT;

    let transaction = build_transaction(&manifests, &options, &connection)?;
    let (reply, warnings) = connection
        .client()?
        .transact(transaction)
        .await
        .map_err(|error| explain_failure(&error, &manifests))?;

    for warning in warnings {
        eprintln!("Warning: {warning}");
    }
    for (manifest, result) in manifests.iter().zip(reply.results) {
        print_result(&manifest.object, result.effect(), options.dry_run);
        for warning in warnings::for_result(&manifest.object, &result) {
            eprintln!("Warning: {}: {warning}", manifest.location);
        }
    }
    Ok(())
}

fn select_files(options: &Options) -> Result<Selection> {
    let traversal = Traversal::from_flag(options.directories.recursive);
    let selection = Selection::new(&options.filename, traversal)?;
    if let Some(kustomization) = selection.selected_kustomization() {
        bail!("nothing was applied: {kustomization}");
    }

    for warning in &selection.warnings {
        eprintln!("Warning: {warning}");
    }
    Ok(selection)
}

/// Returns the objects in the selected files, in the order in which they are applied.
fn read_manifests(selection: Selection) -> Result<Vec<Manifest>> {
    let mut found = Vec::new();
    let mut total_bytes = 0;

    for file in selection.read() {
        let (name, text) = file?;
        for (number, document) in manifest::parse_file(&text) {
            let location = format!("{name}, document {number}");
            let document = document.context(location.clone())?;
            for warning in document.warnings(&location) {
                eprintln!("Warning: {warning}");
            }

            total_bytes += document.value.to_string().len();
            ensure!(
                total_bytes <= MAX_TRANSACTION_BYTES,
                "the objects exceed the limit of {} MiB for a transaction",
                MAX_TRANSACTION_BYTES >> 20
            );

            for object in document.into_objects() {
                let location = location.clone();
                found.push(Manifest { location, object });
            }
        }
    }

    ensure!(!found.is_empty(), "found no objects to apply");
    found.sort_by_key(|manifest| apply_order(&manifest.object));
    Ok(found)
}

/// Returns the sort key that puts [`FIRST_KINDS`] before all other kinds.
fn apply_order(object: &Value) -> usize {
    FIRST_KINDS
        .iter()
        .position(|kind| object["kind"] == *kind)
        .unwrap_or(FIRST_KINDS.len())
}

fn build_transaction(
    manifests: &[Manifest],
    options: &Options,
    connection: &Connection,
) -> Result<v2::TransactRequest> {
    let mut operations = Vec::new();
    for manifest in manifests {
        let namespace = explicit_namespace(manifest, options.namespace.as_deref())?;
        let namespace = connection.namespace(namespace);
        operations.push(apply_operation(&manifest.object, namespace));
    }

    let write_options = v2::WriteOptions {
        dry_run: options.dry_run,
        field_manager: options.field_manager.clone(),
        force: options.force_conflicts,
        json: true,
        migrate_client_side: true,
        ..Default::default()
    };
    Ok(v2::TransactRequest {
        operations,
        options: Some(write_options),
        preconditions: Vec::new(),
    })
}

/// Returns the namespace that the object or `--namespace` specifies. Fails if they specify different ones.
fn explicit_namespace<'a>(
    manifest: &'a Manifest,
    flag: Option<&'a str>,
) -> Result<Option<&'a str>> {
    let own = meta::namespace(&manifest.object);
    if own.is_empty() {
        return Ok(flag);
    }

    if let Some(flag) = flag {
        ensure!(
            own == flag,
            "{}: the namespace {own:?} does not match --namespace {flag}",
            manifest.location
        );
    }
    Ok(Some(own))
}

fn apply_operation(object: &Value, namespace: String) -> v2::Operation {
    let content = v2::object::Content::Json(object.to_string().into());
    let request = v2::WriteRequest {
        object: Some(v2::Object {
            content: Some(content),
        }),
        target: Some(v2::Reference {
            namespace,
            ..Default::default()
        }),
        options: None,
    };
    v2::Operation {
        request: Some(v2::operation::Request::Apply(request)),
    }
}

/// Converts the error of a transaction into one that tells the user whether anything was applied.
fn explain_failure(error: &Error, manifests: &[Manifest]) -> anyhow::Error {
    if let Some(message) = message_with_location(error, manifests) {
        anyhow!("nothing was applied: {message}")
    } else if error.is_outcome_unknown() {
        anyhow!("either all objects were applied or none; run the command again: {error}")
    } else if error.is_unknown_call() {
        anyhow!(
            "nothing was applied: the server does not support transactions; finish its upgrade first"
        )
    } else {
        anyhow!("nothing was applied: {error}")
    }
}

/// If one operation caused the error, returns the error's message after the location of that operation's manifest.
fn message_with_location(error: &Error, manifests: &[Manifest]) -> Option<String> {
    let status = error.status()?;
    let index = status.details.as_ref()?["operation"].as_u64()?;
    let manifest = manifests.get(index as usize)?;

    // The server's message starts with the operation's index, which the location replaces.
    let (_operation, cause) = status.message.split_once(": ")?;
    let is_field_conflict =
        status.details.as_ref()?["causes"][0]["reason"] == "FieldManagerConflict";
    if !is_field_conflict {
        return Some(format!("{}: {cause}", manifest.location));
    }
    Some(format!(
        "{}: {} {}: {cause}\nRemove these fields from the manifest, or take them over with --force-conflicts. That flag \
         also overrides the conflicts of later objects; `kubectl diff --server-side --force-conflicts` shows the result.",
        manifest.location,
        meta::kind(&manifest.object),
        meta::name(&manifest.object)
    ))
}

fn print_result(object: &Value, effect: Effect, is_dry_run: bool) {
    let kind = meta::kind(object).to_lowercase();
    let name = meta::name(object);
    let effect = match effect {
        Effect::Created => "created",
        Effect::Unchanged => "unchanged",
        _ => "configured",
    };
    let suffix = if is_dry_run { " (dry run)" } else { "" };
    println!("{kind}/{name} {effect}{suffix}");
}
