//! Which nodes have a pod's images already: kube-scheduler's ImageLocality, found once for a plan and image.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PodSpec;

use super::cluster::{Cluster, NodeState};
use super::score::{MAX_SCORE, share};
use crate::view::View;

/// Images that are smaller together do not count.
const MIN_BYTES: i64 = 23 << 20;
/// More than this does not count, for each container.
const MAX_BYTES: i64 = 1000 << 20;

const DEFAULT_REGISTRY: &str = "docker.io";

/// An image's whole name, as nodes list it: `nginx` is `docker.io/library/nginx:latest`. A digest leaves no say to a tag.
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

/// The nodes that hold an image.
pub(super) struct ImageNodes {
    /// By position of the node.
    on_node: Vec<bool>,
    /// What it counts for where it is: its size, less if few nodes have it, so that they are not flooded.
    scaled_size: i64,
}

impl ImageNodes {
    /// `None` where no node holds it.
    pub fn find(view: &View, nodes: &[NodeState<'_>], image: &str) -> Option<ImageNodes> {
        let spread = view.usage.images.get(&normalize_name(image))?;
        // Both are in order of names.
        let mut names = spread.nodes.iter().peekable();
        let on_node: Vec<bool> = nodes
            .iter()
            .map(|state| {
                while names.next_if(|name| ***name < *state.name).is_some() {}
                names.next_if(|name| ***name == *state.name).is_some()
            })
            .collect();
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let holding = number(on_node.iter().filter(|holds| **holds).count());
        let worth = share(spread.size_bytes, number(nodes.len()).max(1), holding);
        Some(ImageNodes {
            on_node,
            scaled_size: worth,
        })
    }
}

/// A pod's images that some node holds.
pub(super) struct Images {
    held: Vec<Arc<ImageNodes>>,
    containers: i64,
}

impl Images {
    pub fn of(cluster: &mut Cluster<'_>, spec: &PodSpec) -> Images {
        let init = spec.init_containers.iter().flatten();
        let mut images = Images {
            held: Vec::new(),
            containers: 0,
        };
        for container in init.chain(&spec.containers) {
            images.containers += 1;
            let image = container.image.as_deref();
            images.held.extend(image.and_then(|it| cluster.holders(it)));
        }
        images
    }

    /// Scores of the nodes, 0 to 100.
    pub fn score(&self, nodes: &[usize]) -> Vec<i64> {
        if self.held.is_empty() {
            return vec![0; nodes.len()];
        }
        let most = MAX_BYTES * self.containers;
        let score = |node: &usize| {
            let here = self.held.iter().filter(|image| image.on_node[*node]);
            let worth = here.fold(0i64, |sum, image| sum.saturating_add(image.scaled_size));
            MAX_SCORE * (worth.clamp(MIN_BYTES, most) - MIN_BYTES) / (most - MIN_BYTES)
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
