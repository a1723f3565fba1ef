//! The `ImageLocality` score plugin, which favors nodes that already have a pod's images. The nodes that have an image
//! are looked up only once per scheduling pass.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PodSpec;

use super::cluster::Cluster;
use super::image_nodes::ImageNodes;
use super::score_scale::MAX_SCORE;

/// A node scores 0 if the combined size of the pod's images on that node is below this value.
const MIN_BYTES: i64 = 23 << 20;
/// The image size per container at which a node's `ImageLocality` score reaches its maximum. Each image's size is first
/// scaled by the fraction of nodes that have the image.
const MAX_BYTES: i64 = 1000 << 20;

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
                .extend(image.and_then(|image| cluster.image_nodes(image)));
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
