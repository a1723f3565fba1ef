//! Connection-level authorization (network RBAC and ext_authz), and logging of dry-run and audit results.

use std::rc::Rc;
use std::sync::Arc;

use trireme_proxy_core::config::{Filter, FilterChain, NetworkAuthzFilter};
use trireme_proxy_core::exchange::Authorization;
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::metadata::Metadata;
use trireme_proxy_core::rbac::{self, RbacContext, Verdict};

use crate::downstream::Downstream;
use crate::ext_authz;
use crate::worker::Worker;

/// The stat prefix of the RBAC shadow rules that Istio uses to select which traffic is sent to external authorization.
/// Other shadow rules represent dry-run policies, but rules with this prefix do not.
const EXT_AUTHZ_SHADOW_PREFIX: &str = "istio_ext_authz_";

/// Authorizes a connection before any data is forwarded. If the connection is denied, returns the reason, formatted
/// like Envoy's `%CONNECTION_TERMINATION_DETAILS%`.
pub async fn denial_reason(
    worker: &Rc<Worker>,
    chain: &FilterChain,
    downstream: &Downstream,
) -> Option<String> {
    let mut metadata = Metadata::default();
    let stat_prefix = match &chain.filter {
        Filter::Tcp(proxy) => &proxy.stat_prefix,
        Filter::Http(_) | Filter::Close => &chain.name,
    };
    for guard in &chain.access {
        let attributes = RbacContext {
            head: None,
            peer: downstream.direct_peer.ip(),
            client: downstream.peer.ip(),
            destination: downstream.destination,
            server_name: downstream.server_name.as_deref(),
            tls: downstream.tls,
            certificate: downstream.certificate.as_deref(),
            metadata: &metadata,
        };
        match guard {
            NetworkAuthzFilter::Rules(rules) => match rbac::evaluate(rules, &attributes) {
                (verdict, None) => report_verdict(worker, downstream, stat_prefix, None, &verdict),
                (_, denial) => return denial,
            },
            NetworkAuthzFilter::Shadow(shadow_rules) => {
                let shadow_result = rbac::evaluate_shadow(shadow_rules, &attributes);
                shadow_result.write_metadata(rbac::NETWORK_FILTER_NAME, &mut metadata);
                report_verdict(
                    worker,
                    downstream,
                    stat_prefix,
                    None,
                    &Verdict::Shadow(shadow_result),
                );
            }
            NetworkAuthzFilter::Authorizer(service) if service.applies_to(&metadata) => {
                let check =
                    ext_authz::check(worker, service, downstream, &StreamInfo::default(), None);
                match check.await {
                    Authorization::Allowed(_) => {}
                    Authorization::Error if service.fails_open => {}
                    Authorization::Error => return Some("ext_authz_error".to_owned()),
                    Authorization::Denied(..) | Authorization::TooLarge => {
                        return Some("ext_authz_denied".to_owned());
                    }
                }
            }
            NetworkAuthzFilter::Authorizer(_) => {}
        }
    }
    None
}

/// Logs the result of a dry-run or `AUDIT` authorization policy. Such policies do not affect the response, so their
/// results would otherwise be invisible.
pub fn report_verdict(
    worker: &Worker,
    downstream: &Downstream,
    stat_prefix: &Arc<str>,
    head: Option<&RequestHead>,
    verdict: &Verdict,
) {
    let (policy, message) = match verdict {
        Verdict::Audited(policy) => (&**policy, "audit"),
        Verdict::Shadow(shadow_result) if *shadow_result.prefix != *EXT_AUTHZ_SHADOW_PREFIX => {
            let kind = if head.is_some() { "http" } else { "tcp" };
            worker
                .shared
                .registry
                .record_dry_run(kind, stat_prefix, shadow_result);
            if !shadow_result.denied || !worker.may_log("dry run") {
                return;
            }
            (
                shadow_result.policy.as_deref().unwrap_or("none"),
                "dry run: shadow denied",
            )
        }
        _ => return,
    };
    let identity = downstream
        .certificate
        .as_ref()
        .and_then(|certificate| certificate.identity());
    let (method, path) = head
        .map(|head| (head.method.as_str(), head.path.path()))
        .unzip();
    tracing::info!(policy, peer = %downstream.peer, identity, to = %downstream.destination, method, path, "{message}");
}
