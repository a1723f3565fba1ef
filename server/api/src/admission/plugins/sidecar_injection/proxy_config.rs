//! Resolves the proxy settings of a new pod, and writes them into the pod.

use serde_json::{Value, json};
use trireme_model::istio::mesh_config::{CONFIG_MAP, MeshConfig, NAMESPACE};
use trireme_model::istio::proxy_config::{OVERRIDES_ANNOTATION, Overrides, ProxySettings};
use trireme_model::kinds::{self, PROXY_CONFIG};
use trireme_model::meta;
use trireme_model::status::Status;

use super::CONTAINER_LISTS;
use super::template::CONTAINER;
use crate::storage::store::{Store, Stored};

/// Merges the settings in Istio's order of rising precedence: MeshConfig, the root namespace's ProxyConfig, the
/// namespace's ProxyConfig, the pod's annotation, and a ProxyConfig that selects the pod. Among equals, the oldest applies.
pub(super) fn resolve(store: &Store, pod: &Value) -> Result<ProxySettings, Status> {
    let config_map = store
        .read_cached_partial(&kinds::CONFIG_MAP.key(NAMESPACE, CONFIG_MAP))?
        .unwrap_or_default();
    let mesh: Value = trireme_yaml::from_str(MeshConfig::text_of(&config_map).unwrap_or_default())
        .unwrap_or_default();
    let specs = |namespace: &str| -> Result<Vec<Value>, Status> {
        let (mut all, _) = store.read_prefix(&PROXY_CONFIG.prefix(Some(namespace)))?;
        all.sort_by_key(|kv| kv.create_revision);
        all.iter()
            .map(|kv| Ok(Stored::new(kv).value()?["spec"].take()))
            .collect()
    };

    // `None` if the ProxyConfig has no selector.
    let selects = |spec: &Value| {
        let labels = spec["selector"]["matchLabels"]
            .as_object()
            .filter(|labels| !labels.is_empty())?;
        Some(
            labels
                .iter()
                .all(|(name, value)| pod["metadata"]["labels"][name] == *value),
        )
    };
    let root = specs(mesh["rootNamespace"].as_str().unwrap_or(NAMESPACE))?;
    let own = specs(meta::namespace(pod))?;
    let mut settings = ProxySettings::from_mesh_config(&mesh["defaultConfig"]);
    for spec in [&root, &own]
        .iter()
        .filter_map(|all| all.iter().find(|spec| selects(spec).is_none()))
    {
        settings.apply_resource(spec);
    }

    settings.apply_annotation(&pod["metadata"]);
    if let Some(spec) = own.iter().find(|spec| selects(spec) == Some(true)) {
        settings.apply_resource(spec);
    }
    Ok(settings)
}

/// Writes the settings into the pod. Variables that the proxy container already has are kept.
pub(super) fn apply(settings: &ProxySettings, pod: &mut Value) {
    if settings.overrides != Overrides::default()
        || meta::annotation(pod, OVERRIDES_ANNOTATION).is_some()
    {
        meta::set_annotation(
            pod,
            OVERRIDES_ANNOTATION,
            &json!(settings.overrides).to_string(),
        );
    }
    for list in CONTAINER_LISTS {
        let containers = pod["spec"]
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for env in containers
            .filter(|container| container["name"] == CONTAINER)
            .filter_map(|container| container.get_mut("env")?.as_array_mut())
        {
            for (name, value) in &settings.variables {
                if env.iter().all(|variable| variable["name"] != *name) {
                    env.push(json!({"name": name, "value": value}));
                }
            }
        }
    }
}
