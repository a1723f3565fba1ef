//! PodGroup membership, shared by gang scheduling and the PodGroup controller.

use trireme_model::kinds::Kind;
use trireme_reconcile::ObjectKey;

use crate::pod::{Pod, is_terminating, node_of, phase_of};
use crate::view::View;

/// Returns true if the pod counts towards its group's minimum. A succeeded pod counts, but a failed one must be
/// replaced.
pub(crate) fn is_placed(pod: &Pod) -> bool {
    node_of(pod).is_some() && !is_terminating(pod) && phase_of(pod) != "Failed"
}

/// Returns the number of pods that count towards the minimum of a group.
pub(crate) fn placed_in_group(view: &View, kind: &'static Kind, key: &ObjectKey) -> usize {
    view.pods_in(kind, key).filter(|pod| is_placed(pod)).count()
}
