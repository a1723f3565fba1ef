//! The nodes that have a container image, cached for one scheduling pass for the `ImageLocality` plugin.

use super::node_state::NodeState;
use super::score_scale::share;
use crate::image::normalize_name;
use crate::view::View;

/// The nodes that have an image.
pub(super) struct ImageNodes {
    /// Whether each node has the image, by node index.
    pub on_node: Vec<bool>,
    /// The image's size, scaled by the fraction of nodes that have the image. The scaling prevents pods from piling up
    /// on the few nodes that have a rare image.
    pub scaled_size: i64,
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
