//! Checks the files that a container expects in a mounted ConfigMap.

use k8s_openapi::api::core::v1::VolumeMount;

use super::Checker;
use crate::config::Content;
use crate::manifests::Container;
use crate::{Rule, Severity, Workload};

impl Checker<'_> {
    pub(super) fn check_mounts(&mut self, workload: &Workload, container: &Container) {
        let mounts = container.spec.volume_mounts.as_deref().unwrap_or_default();
        for (index, mount) in mounts.iter().enumerate() {
            let Some(files) = self.files_of(workload, mount) else {
                continue;
            };
            let lacks = |path: &str| {
                let first =
                    |path: &str| path.split('/').find(|part| *part != ".").map(String::from);
                files.iter().all(|file| first(file) != first(path))
            };
            let field = |name| container.field(&format!("volumeMounts[{index}].{name}"));

            if let Some(path) = mount.sub_path.as_deref().filter(|path| !path.is_empty()) {
                if lacks(path) {
                    self.findings
                        .mistake(Rule::MissingObject, workload.object, &field("subPath"))
                        .with_severity(Severity::Warning)
                        .because(format!(
                            "The volume has no file {path}, so an empty directory is mounted."
                        ))
                        .suggest("Use a key of the ConfigMap.");
                }
            } else if let Some(program) = container.spec.command.iter().flatten().next()
                && let Some(path) = below(mount, program)
                && lacks(path)
                && mounts.iter().all(|other| {
                    other.mount_path.len() <= mount.mount_path.len()
                        || !program.starts_with(&other.mount_path)
                })
            {
                let path = field("mountPath");
                self.findings
                    .mistake(Rule::ContainerSettings, workload.object, &path)
                    .because(format!(
                        "The volume hides the command {program}, so the container does not start."
                    ))
                    .suggest("Mount it elsewhere, or mount single files with subPath.");
            }
        }
    }

    /// Returns the files of a mount, if its volume is a ConfigMap of the input that no controller fills.
    fn files_of(&self, workload: &Workload, mount: &VolumeMount) -> Option<Vec<String>> {
        let volume = workload
            .volumes()
            .iter()
            .find(|volume| volume.name == mount.name)?;
        let source = volume
            .config_map
            .as_ref()
            .filter(|_| mount.sub_path_expr.is_none())?;
        let content = Content::of(
            self.manifests,
            "ConfigMap",
            workload.namespace(),
            &source.name,
        )?;
        let files: Vec<String> = match &source.items {
            Some(items) => items.iter().map(|item| item.path.clone()).collect(),
            None => content.keys().map(String::from).collect(),
        };
        (!files.is_empty()).then_some(files)
    }
}

/// Returns the path of a file relative to a mount that contains it.
fn below<'a>(mount: &VolumeMount, file: &'a str) -> Option<&'a str> {
    file.strip_prefix(mount.mount_path.trim_end_matches('/'))?
        .strip_prefix('/')
}
