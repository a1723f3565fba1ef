//! The `ImageLocality` score plugin, which favors nodes that already have a pod's images. The nodes that have an image
//! are looked up only once per scheduling pass.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PodSpec;

use super::cluster::{Cluster, NodeState};
use super::score::{MAX_SCORE, share};
use crate::view::View;

/// A node scores 0 if the combined size of the pod's images on that node is below this value.
const MIN_BYTES: i64 = 23 << 20;
/// The image size per container at which a node's `ImageLocality` score reaches its maximum. Each image's size is first
/// scaled by the fraction of nodes that have the image.
const MAX_BYTES: i64 = 1000 << 20;

const DEFAULT_REGISTRY: &str = "docker.io";

/// Normalizes an image name to the form that nodes report: `nginx` becomes `docker.io/library/nginx:latest`. A digest
/// replaces any tag.
pub(crate) fn normalize_name(image: &str) -> String {
    let (registry, path) = match image.split_once('/') {
        Some((first, path)) if first.contains(['.', ':']) || first == "localhost" => (first, path),
        _ => (DEFAULT_REGISTRY, image),
    };
    let official = registry == DEFAULT_REGISTRY && !path.contains('/');
    let folder = if official { "library/" } else { "" };
    let tag_of = |path: &str| {
        path.rfind(':')
            .filter(|colon| !path[*colon..].contains('/'))
    };
    let Some((name, digest)) = path.split_once('@') else {
        let tag = tag_of(path).map_or(":latest", |_| "");
        return format!("{registry}/{folder}{path}{tag}");
    };
    let name = tag_of(name).map_or(name, |colon| &name[..colon]);
    format!("{registry}/{folder}{name}@{digest}")
}

/// The nodes that have an image.
pub(super) struct ImageNodes {
    /// Whether each node has the image, by node index.
    on_node: Vec<bool>,
    /// The image's size, scaled by the fraction of nodes that have the image. The scaling prevents pods from piling up
    /// on the few nodes that have a rare image.
    scaled_size: i64,
}

impl ImageNodes {
    /// Finds the nodes that have the image. Returns `None` if none does.
    pub fn find(view: &View, nodes: &[NodeState<'_>], image: &str) -> Option<ImageNodes> {
        let spread = view.usage.images.get(&normalize_name(image))?;
        // `nodes` and the list of nodes that have the image are both sorted by node name, so one pass over each is
        // enough.
        let mut names = spread.nodes.iter().peekable();
        let on_node: Vec<bool> = nodes
            .iter()
            .map(|state| {
                while names.next_if(|name| ***name < *state.name).is_some() {}
                names.next_if(|name| ***name == *state.name).is_some()
            })
            .collect();
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let nodes_with_image = number(on_node.iter().filter(|has_image| **has_image).count());
        let scaled_bytes = share(
            spread.size_bytes,
            number(nodes.len()).max(1),
            nodes_with_image,
        );
        Some(ImageNodes {
            on_node,
            scaled_size: scaled_bytes,
        })
    }
}

/// The subset of a pod's images that are present on at least one node.
pub(super) struct Images {
    cached: Vec<Arc<ImageNodes>>,
    containers: i64,
}

impl Images {
    pub fn of(cluster: &mut Cluster<'_>, spec: &PodSpec) -> Images {
        let init = spec.init_containers.iter().flatten();
        let mut images = Images {
            cached: Vec::new(),
            containers: 0,
        };
        for container in init.chain(&spec.containers) {
            images.containers += 1;
            let image = container.image.as_deref();
            images
                .cached
                .extend(image.and_then(|it| cluster.image_nodes(it)));
        }
        images
    }

    /// Returns the score of each node, from 0 to 100.
    pub fn score(&self, nodes: &[usize]) -> Vec<i64> {
        if self.cached.is_empty() {
            return vec![0; nodes.len()];
        }
        let max_bytes = MAX_BYTES * self.containers;
        let score = |node: &usize| {
            let here = self.cached.iter().filter(|image| image.on_node[*node]);
            let scaled_bytes = here.fold(0i64, |sum, image| sum.saturating_add(image.scaled_size));
            MAX_SCORE * (scaled_bytes.clamp(MIN_BYTES, max_bytes) - MIN_BYTES)
                / (max_bytes - MIN_BYTES)
        };
        nodes.iter().map(score).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::normalize_name;

    #[test]
    fn normalizes_image_names() {
        for (image, normalized) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.27", "docker.io/library/nginx:1.27"),
            ("istio/proxy", "docker.io/istio/proxy:latest"),
            ("docker.io/nginx:1", "docker.io/library/nginx:1"),
            ("localhost/web", "localhost/web:latest"),
            ("localhost:5000/web", "localhost:5000/web:latest"),
            ("ghcr.io/a/b:1@sha256:aa", "ghcr.io/a/b@sha256:aa"),
        ] {
            assert_eq!(normalize_name(image), normalized);
            assert_eq!(
                normalize_name(normalized),
                normalized,
                "normalization must be idempotent"
            );
        }
    }
}
