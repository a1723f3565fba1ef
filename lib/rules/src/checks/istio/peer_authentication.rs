//! PeerAuthentication validation: workload selector and port-level mTLS.

use trireme_model::istio::PeerAuthenticationSpec;

use super::{Report, host};

pub fn check(spec: &PeerAuthenticationSpec, report: &mut Report) {
    if let Some(selector) = &spec.selector {
        host::selector(&selector.match_labels, "spec.selector.matchLabels", report);
    }
    if spec.port_level_mtls.is_empty() {
        return;
    }
    let selects = spec.selector.as_ref();
    if selects.is_none_or(|selector| selector.match_labels.is_empty()) {
        let detail = "portLevelMtls requires a non-empty selector";
        report.required("spec.selector", detail);
    }
    for number in spec.port_level_mtls.keys() {
        let field = format!("spec.portLevelMtls[{number}]");
        report.check(&field, *number, host::port(i64::from(*number)));
    }
}
