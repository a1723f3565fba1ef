//! Whether a connection may be served, and what is told of dry runs and audits.

use std::rc::Rc;
use std::sync::Arc;

use trireme_proxy_core::access::{self, Asking, Verdict};
use trireme_proxy_core::config::{Filter, FilterChain, Guard};
use trireme_proxy_core::exchange::Authorization;
use trireme_proxy_core::format::StreamFacts;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::metadata::Metadata;

use crate::authorizer;
use crate::listener::Downstream;
use crate::worker::Worker;

/// Istio's trial that only chooses whom an authorizer is asked about.
const CHOOSES_AUTHORIZER: &str = "istio_ext_authz_";

/// Why it may not, in Envoy's words. Nothing of it has been passed on yet.
pub async fn refusal(
    worker: &Rc<Worker>,
    chain: &FilterChain,
    downstream: &Downstream,
) -> Option<String> {
    let mut metadata = Metadata::default();
    let place = match &chain.filter {
        Filter::Tcp(proxy) => &proxy.stat_prefix,
        Filter::Http(_) | Filter::Close => &chain.name,
    };
    for guard in &chain.access {
        let asking = Asking {
            head: None,
            peer: downstream.peer.ip(),
            client: downstream.peer.ip(),
            destination: downstream.destination,
            server_name: downstream.server_name.as_deref(),
            tls: downstream.tls,
            certificate: downstream.certificate.as_deref(),
            metadata: &metadata,
        };
        match guard {
            Guard::Rules(rules) => match access::judge(rules, &asking) {
                (verdict, None) => tell(worker, downstream, place, None, &verdict),
                (_, refusal) => return refusal,
            },
            Guard::Trial(trial) => {
                let tried = access::try_out(trial, &asking);
                tried.note(access::OF_CONNECTIONS, &mut metadata);
                tell(worker, downstream, place, None, &Verdict::Tried(tried));
            }
            Guard::Authorizer(service) if service.is_asked(&metadata) => {
                let answer =
                    authorizer::ask(worker, service, downstream, &StreamFacts::default(), None);
                match answer.await {
                    Authorization::Allowed(_) => {}
                    Authorization::Error if service.fails_open => {}
                    Authorization::Error => return Some("ext_authz_error".to_owned()),
                    Authorization::Denied(..) | Authorization::TooLarge => {
                        return Some("ext_authz_denied".to_owned());
                    }
                }
            }
            Guard::Authorizer(_) => {}
        }
    }
    None
}

/// Tells of the verdicts that change no answer, and that nobody would see otherwise.
pub fn tell(
    worker: &Worker,
    downstream: &Downstream,
    place: &Arc<str>,
    head: Option<&RequestHead>,
    verdict: &Verdict,
) {
    let (policy, what) = match verdict {
        Verdict::Audited(policy) => (&**policy, "audit"),
        Verdict::Tried(tried) if *tried.prefix != *CHOOSES_AUTHORIZER => {
            let kind = if head.is_some() { "http" } else { "tcp" };
            worker.shared.registry.tried(kind, place, tried);
            if !tried.denied || !worker.may_log("dry run") {
                return;
            }
            (
                tried.policy.as_deref().unwrap_or("none"),
                "dry run: shadow denied",
            )
        }
        _ => return,
    };
    let identity = downstream.certificate.as_ref().and_then(|it| it.identity());
    let (method, path) = head.map(|it| (it.method.as_str(), it.path.path())).unzip();
    tracing::info!(policy, peer = %downstream.peer, identity, to = %downstream.destination, method, path, "{what}");
}
