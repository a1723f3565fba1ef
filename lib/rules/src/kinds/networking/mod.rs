//! Kinds of the group `networking.k8s.io`.

pub(super) mod ingress;
pub(super) mod ingress_v1beta1;
pub(super) mod ingressclass;
pub(super) mod ipaddress;
pub(super) mod networkpolicy;
pub(super) mod servicecidr;
