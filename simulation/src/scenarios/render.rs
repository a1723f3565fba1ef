//! Renders Helm charts and kustomizations with the user's own `helm`, `kustomize` or `kubectl`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use trireme_client::manifests::read;
use trireme_model::kinds::Kinds;
use trireme_model::{json, manifest, meta};
use trireme_scenario::{Origin, Source};
use trireme_simulation_flags::Simulate;

use super::output::warn;

const KUSTOMIZATION_FILES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// The limit of a manifest file.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Returns true for the directory or the archive of a chart.
pub fn is_chart(path: &Path) -> bool {
    path.join("Chart.yaml").is_file()
        || path.extension().is_some_and(|extension| extension == "tgz") && path.is_file()
}

/// Returns the kustomization file of a directory.
pub fn kustomization_file(directory: &Path) -> Option<PathBuf> {
    KUSTOMIZATION_FILES
        .iter()
        .map(|name| directory.join(name))
        .find(|file| file.is_file())
}

/// Runs `helm template`. The objects are located in their templates.
pub fn chart(path: &Path, flags: &Simulate) -> Result<Vec<Source>> {
    let mut helm = Command::new("helm");
    helm.arg("template");
    // Helm would otherwise take the namespace from the kubeconfig, and the findings would differ between machines.
    let namespace = flags.common.namespace.as_deref().unwrap_or("default");
    helm.args(["--namespace", namespace]);
    // Without a cluster, Helm knows no kinds, and charts that test for one fall back to removed API versions.
    for kind in Kinds::built_in().all() {
        if !kind.is_custom() && !kind.is_gateway_api() {
            let api_version = kind.api_version();
            helm.arg(format!("--api-versions={api_version}/{}", kind.kind()));
        }
    }
    for file in &flags.values {
        helm.arg("--values").arg(file);
    }
    let mut sources = run(&mut helm, path)?.with_context(|| {
        format!(
            "{} is a Helm chart, but helm is not installed",
            path.display()
        )
    })?;

    for source in &mut sources {
        let template = source
            .origin
            .as_ref()
            .and_then(Origin::helm_source)
            .map(|name| path.join(name));
        // The templates of a packed chart or subchart are not files.
        let file = [template, Some(path.join("Chart.yaml"))]
            .into_iter()
            .flatten()
            .find(|file| file.is_file());
        let text = file
            .as_ref()
            .and_then(|file| std::fs::read_to_string(file).ok())
            .unwrap_or_default();
        let name = file.as_deref().unwrap_or(path).to_string_lossy();
        let kind = meta::kind(&source.object);
        source.origin = Some(Origin::of_template(&name, &text, kind));
    }
    Ok(sources)
}

/// Builds a kustomization, or returns `None` if no program for that is installed. The objects are located in the
/// resources that define them, without regard to patches.
pub fn kustomization(directory: &Path) -> Result<Option<Vec<Source>>> {
    let file = kustomization_file(directory)
        .with_context(|| format!("{} has no kustomization.yaml", directory.display()))?;
    let mut built = run(Command::new("kustomize").arg("build"), directory)?;
    if built.is_none() {
        built = run(Command::new("kubectl").arg("kustomize"), directory)?;
    }

    let mut resources = Vec::new();
    add_resources(directory, &mut BTreeSet::new(), &mut resources);
    for source in built.iter_mut().flatten() {
        // A kustomization can add a prefix and a suffix to each name.
        let definition = resources
            .iter()
            .filter(|resource| {
                meta::kind(&resource.object) == meta::kind(&source.object)
                    && meta::name(&source.object).contains(meta::name(&resource.object))
            })
            .max_by_key(|resource| meta::name(&resource.object).len());
        source.origin = match definition {
            Some(resource) => resource.origin.clone(),
            None => Some(Origin::of_template(&file.to_string_lossy(), "", "")),
        };
    }
    Ok(built)
}

/// Adds the objects of a local resource file or kustomization. Anything unreadable is left to kustomize to report.
fn add_resources(path: &Path, visited: &mut BTreeSet<PathBuf>, resources: &mut Vec<Source>) {
    let kustomization = kustomization_file(path);
    let is_new = path
        .canonicalize()
        .is_ok_and(|real_path| visited.insert(real_path));
    let Some(Ok(bytes)) =
        is_new.then(|| read(kustomization.as_deref().unwrap_or(path), MAX_FILE_BYTES))
    else {
        return;
    };
    if kustomization.is_none() {
        return resources
            .extend(Source::parse(&path.to_string_lossy(), &bytes, drop).unwrap_or_default());
    }

    let document = manifest::parse_body(&bytes).unwrap_or_default().value;
    let entries = ["resources", "bases", "components"]
        .iter()
        .flat_map(|field| json::items(&document[field]));
    for entry in entries.filter_map(|entry| entry.as_str()) {
        let mut resolved = path.to_path_buf();
        for component in Path::new(entry).components() {
            if component == Component::ParentDir && resolved.file_name().is_some() {
                resolved.pop();
            } else if component != Component::CurDir {
                resolved.push(component);
            }
        }
        add_resources(&resolved, visited, resources);
    }
}

/// Runs a renderer on `path`, and parses its output. Returns `None` if the program is not installed.
fn run(command: &mut Command, path: &Path) -> Result<Option<Vec<Source>>> {
    let program = command.get_program().to_string_lossy().into_owned();
    // An absolute path is neither a flag nor the name of a remote repository.
    command.arg(std::path::absolute(path)?);
    let output = match command.stdin(Stdio::null()).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result.with_context(|| format!("failed to run {program}"))?,
    };

    let name = format!("the output of {program} for {}", path.display());
    ensure!(
        output.status.success(),
        "{program} failed for {}: {}",
        path.display(),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    ensure!(
        output.stdout.len() as u64 <= MAX_FILE_BYTES,
        "{name} exceeds the limit of {} MiB",
        MAX_FILE_BYTES >> 20
    );
    Ok(Some(Source::parse(&name, &output.stdout, warn)?))
}
