//! Decides which StorageClasses the built-in provisioner serves, and in which directory of a node it creates their volumes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use trireme_model::local_path_provisioner as rancher;
use trireme_model::volumes::{DIRECTORY, LOCAL_PATH};
use trireme_reconcile::ObjectKey;

use crate::storage::annotation;
use crate::view::{LocalPathConfig, View};

const PATH_PARAMETER: &str = "path";

/// Returns true for the name of the built-in provisioner, and for that of local-path-provisioner unless it is installed.
pub(crate) fn is_built_in(view: &View, provisioner: &str) -> bool {
    let is_installed = |namespace: &&str| {
        let key = ObjectKey::new(*namespace, rancher::DEPLOYMENT);
        view.deployment(&key).is_some()
    };
    provisioner == LOCAL_PATH
        || provisioner == rancher::NAME && !rancher::NAMESPACES.iter().any(is_installed)
}

/// The built-in provisioner, as one StorageClass configures it.
#[derive(Clone)]
pub(crate) struct Provisioner {
    class: Arc<StorageClass>,
    /// The configuration of local-path-provisioner, if the class is one of its own.
    config: Option<Arc<LocalPathConfig>>,
}

impl Provisioner {
    /// Returns `None` if the class has another provisioner.
    pub fn of(view: &View, class: &Arc<StorageClass>) -> Option<Provisioner> {
        let config = rancher::NAMESPACES.iter().find_map(|namespace| {
            let key = ObjectKey::new(*namespace, rancher::CONFIG_MAP);
            view.objects.local_path_configs.get(&key)
        });
        is_built_in(view, &class.provisioner).then(|| Provisioner {
            class: class.clone(),
            config: config
                .filter(|_| class.provisioner == rancher::NAME)
                .cloned(),
        })
    }

    /// Returns the directory in which a node would create a claim's volume, or `None` if the node takes no such volume.
    pub fn directory<'a>(
        &'a self,
        claim: &PersistentVolumeClaim,
        node: &'a Node,
    ) -> Option<&'a str> {
        let default = annotation(&node.metadata, DIRECTORY)?;
        let parameter = |name| Some(self.class.parameters.as_ref()?.get(name)?.as_str());
        let requested = parameter(PATH_PARAMETER).or(parameter(rancher::NODE_PATH_PARAMETER));
        let Some(stored) = &self.config else {
            return Some(requested.unwrap_or(default)).filter(|path| path.starts_with('/'));
        };

        let class = self.class.metadata.name.as_deref()?;
        let paths = stored.config.paths(class, node.metadata.name.as_deref()?);
        if let Some(requested) = requested {
            let is_requested =
                |path: &&String| path.trim_end_matches('/') == requested.trim_end_matches('/');
            return paths.iter().find(is_requested).map(String::as_str);
        }

        // The UID is random, so it spreads the volumes over the node's directories.
        let uid = claim.metadata.uid.as_deref().unwrap_or_default();
        let sum: usize = uid.bytes().map(usize::from).sum();
        Some(&paths[sum.checked_rem(paths.len())?])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use trireme_model::typed::Typed;

    use super::*;

    fn directory(parameters: Value, node: &str) -> Option<String> {
        let paths = json!({"nodePathMap": [
            {"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": ["/opt"]},
            {"node": "big", "paths": ["/mnt/ssd", "/mnt/bulk/"]},
            {"node": "diskless", "paths": []},
        ]});
        let config = json!({"metadata": {}, "data": {"config.json": paths.to_string()}});
        let class = json!({"metadata": {"name": "c"}, "provisioner": rancher::NAME, "parameters": parameters});
        let node = json!({"metadata": {"name": node, "annotations": {DIRECTORY: "/volumes"}}});

        let provisioner = Provisioner {
            class: Arc::new(StorageClass::read(class).unwrap()),
            config: Some(Arc::new(LocalPathConfig::read(config).unwrap())),
        };
        let node = Node::read(node).unwrap();
        provisioner
            .directory(&PersistentVolumeClaim::default(), &node)
            .map(str::to_owned)
    }

    #[test]
    fn a_volume_is_only_in_a_directory_that_its_node_lists() {
        let bulk = || json!({"nodePath": "/mnt/bulk"});
        assert_eq!(directory(json!({}), "other").as_deref(), Some("/opt"));
        assert_eq!(directory(json!({}), "diskless"), None);
        assert_eq!(directory(bulk(), "big").as_deref(), Some("/mnt/bulk/"));
        assert_eq!(directory(bulk(), "other"), None);
    }
}
