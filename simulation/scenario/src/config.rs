//! The ConfigMaps and Secrets that pods refer to, and the settings that can be read from the manifests.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{KeyToPath, Volume};
use serde::Deserialize;

use crate::manifests::Container;
use crate::{Manifests, Workload};

const CONFIG_MAP: &str = "ConfigMap";
const SECRET: &str = "Secret";

/// A reference from a pod template to a ConfigMap or a Secret.
pub(crate) struct Reference<'a> {
    pub(crate) kind: &'static str,
    /// The path of the reference in its workload.
    pub(crate) path: String,
    name_field: &'static str,
    pub(crate) name: &'a str,
    pub(crate) is_optional: bool,
    /// The key that a variable reads.
    key: Option<&'a str>,
    /// The keys that a volume selects.
    items: Option<&'a [KeyToPath]>,
}

impl<'a> Reference<'a> {
    /// Returns the path of the field that names the object.
    pub(crate) fn name_field(&self) -> String {
        format!("{}.{}", self.path, self.name_field)
    }

    /// Returns the keys that the reference names, each with the path of its field.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (String, &'a str)> {
        let path = &self.path;
        let items = self.items.into_iter().flatten().enumerate();
        items
            .map(move |(index, item)| (format!("{path}.items[{index}].key"), item.key.as_str()))
            .chain(self.key.map(|key| (format!("{path}.key"), key)))
    }
}

/// The entries of a ConfigMap, or the keys of a Secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Content<'a> {
    #[serde(borrow)]
    pub(crate) data: BTreeMap<&'a str, &'a str>,
    binary_data: BTreeMap<&'a str, &'a str>,
}

impl<'a> Content<'a> {
    /// Returns the content of a ConfigMap or a Secret, if it is in the input.
    pub(crate) fn of(
        manifests: &'a Manifests,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Self> {
        let object = manifests.config(kind, namespace, name)?;
        Some(Content::deserialize(object).unwrap_or_default())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.data.keys().chain(self.binary_data.keys()).copied()
    }
}

/// An argument, an environment variable or a configuration file.
pub(crate) struct Setting<'a> {
    /// The path of the field that supplies the setting.
    pub(crate) field: String,
    /// The name of the variable or the file. It is empty for an argument.
    pub(crate) name: &'a str,
    pub(crate) value: &'a str,
    /// The name of the ConfigMap, if the pod gets all of its keys.
    pub(crate) config_map: Option<&'a str>,
}

#[derive(Default)]
struct References<'a>(Vec<Reference<'a>>);

impl<'a> References<'a> {
    fn add(
        &mut self,
        kind: &'static str,
        path: String,
        name: &'a str,
        optional: Option<bool>,
    ) -> &mut Reference<'a> {
        self.0.push_mut(Reference {
            kind,
            path,
            name_field: "name",
            name,
            is_optional: optional == Some(true),
            key: None,
            items: None,
        })
    }

    fn add_environment(&mut self, container: &Container<'a>) {
        for (index, source) in container.spec.env_from.iter().flatten().enumerate() {
            let field = |name| container.field(&format!("envFrom[{index}].{name}"));
            if let Some(map) = &source.config_map_ref {
                self.add(CONFIG_MAP, field("configMapRef"), &map.name, map.optional);
            }
            if let Some(secret) = &source.secret_ref {
                self.add(SECRET, field("secretRef"), &secret.name, secret.optional);
            }
        }

        for (index, variable) in container.spec.env.iter().flatten().enumerate() {
            let field = |name| container.field(&format!("env[{index}].valueFrom.{name}"));
            let Some(source) = &variable.value_from else {
                continue;
            };
            if let Some(map) = &source.config_map_key_ref {
                let reference = self.add(
                    CONFIG_MAP,
                    field("configMapKeyRef"),
                    &map.name,
                    map.optional,
                );
                reference.key = Some(&map.key);
            }
            if let Some(secret) = &source.secret_key_ref {
                let reference =
                    self.add(SECRET, field("secretKeyRef"), &secret.name, secret.optional);
                reference.key = Some(&secret.key);
            }
        }
    }

    fn add_volume(&mut self, path: &str, volume: &'a Volume) {
        if let Some(map) = &volume.config_map {
            let reference = self.add(
                CONFIG_MAP,
                format!("{path}.configMap"),
                &map.name,
                map.optional,
            );
            reference.items = map.items.as_deref();
        }
        if let Some(secret) = &volume.secret {
            let name = secret.secret_name.as_deref().unwrap_or_default();
            let reference = self.add(SECRET, format!("{path}.secret"), name, secret.optional);
            reference.name_field = "secretName";
            reference.items = secret.items.as_deref();
        }

        let sources = volume.projected.iter().flat_map(|volume| &volume.sources);
        for (index, source) in sources.flatten().enumerate() {
            let field = |name| format!("{path}.projected.sources[{index}].{name}");
            if let Some(map) = &source.config_map {
                let reference = self.add(CONFIG_MAP, field("configMap"), &map.name, map.optional);
                reference.items = map.items.as_deref();
            }
            if let Some(secret) = &source.secret {
                let reference = self.add(SECRET, field("secret"), &secret.name, secret.optional);
                reference.items = secret.items.as_deref();
            }
        }
    }
}

/// Returns the references of a workload's containers, and of the volumes that they mount.
pub(crate) fn references<'a>(workload: &Workload<'a>) -> Vec<Reference<'a>> {
    let mut references = References::default();
    for container in workload.containers() {
        references.add_environment(&container);
    }

    for (index, volume) in workload.volumes().iter().enumerate() {
        let mut mounts = workload
            .containers()
            .flat_map(|container| container.spec.volume_mounts.iter().flatten());
        if mounts.any(|mount| mount.name == volume.name) {
            references.add_volume(&workload.pod_field(&format!("volumes[{index}]")), volume);
        }
    }
    references.0
}

/// Returns the settings of a workload. The values of Secrets are never read.
pub(crate) fn settings<'a>(manifests: &'a Manifests, workload: &Workload<'a>) -> Vec<Setting<'a>> {
    let mut settings = Vec::new();
    for container in workload.containers() {
        let field = container.field(if container.spec.args.is_none() {
            "command"
        } else {
            "args"
        });
        settings.extend(container.arguments().map(|value| Setting {
            field: field.clone(),
            name: "",
            value,
            config_map: None,
        }));

        for (index, variable) in container.spec.env.iter().flatten().enumerate() {
            settings.push(Setting {
                field: container.field(&format!("env[{index}].value")),
                name: &variable.name,
                value: variable.value.as_deref().unwrap_or_default(),
                config_map: None,
            });
        }
    }

    for reference in references(workload) {
        let Reference {
            kind, name, key, ..
        } = reference;
        if kind == CONFIG_MAP
            && let Some(mut content) = Content::of(manifests, kind, workload.namespace(), name)
        {
            content
                .data
                .retain(|entry, _| key.is_none_or(|key| key == *entry));
            settings.extend(content.data.into_iter().map(|(entry, value)| Setting {
                field: reference.path.clone(),
                name: entry,
                value,
                config_map: key.is_none().then_some(name),
            }));
        }
    }
    settings
}
