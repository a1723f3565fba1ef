//! Mesh support on every server: feeds the mesh with objects from the local replica, and authorizes xDS clients.

pub(crate) mod conditions;
pub(crate) mod explain;
mod informer;
pub(crate) mod jwks;
pub(crate) mod mesh_ca;
pub(crate) mod policy_admission;
pub(crate) mod workload_certs;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tonic::{Extensions, Status};
use trireme_api::{Api, Identity};
use trireme_controllers::ObjectKey;
use trireme_proxy_xds::NodeId;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_server_xds::mesh::{IdentifyFn, Principal};
use trireme_server_xds::{Admit, MeshSource};

use crate::runtime::threads;

pub use informer::run_informer;

/// Minimum interval between two checks of all xDS streams. It batches the webhook responses for many new streams.
const MIN_REAUTHORIZE_INTERVAL: Duration = Duration::from_millis(500);
/// The key in a user's `extra` attributes whose value names the pod that the service account token is bound to.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";

/// Calls `read` on another thread, for work whose cost grows with the mesh. Returns `None` until the mesh is loaded.
pub async fn read_off_runtime<T: Send + 'static>(
    source: &MeshSource,
    read: impl FnOnce(&trireme_mesh::Mesh) -> T + Send + 'static,
) -> Option<T> {
    let guard = source.lock_updates().await;
    let source = source.clone();
    let reading = threads::blocking(move || {
        let _guard = guard;
        source.with(read)
    });
    reading.await.flatten()
}

/// Returns a function that identifies the client of an xDS stream. The stream must already have been accepted by
/// [`admit`].
pub fn identify(api: &Arc<Api>) -> IdentifyFn {
    // Hold only a weak reference to the `Api`, to avoid a reference cycle. The `Api` owns the xDS service, which owns
    // the returned function.
    let api = Arc::downgrade(api);
    Box::new(move |extensions: &Extensions| {
        let identity = extensions.get::<Identity>()?;
        let access = api.upgrade().map(|api| api.secret_access(identity.clone()));
        let account = identity.service_account().filter(|_| !identity.is_master());
        let account = account.map(|(_, name)| name.to_owned());
        Some(Principal {
            is_pod: account.is_some()
                && identity
                    .extra
                    .get(POD_NAME)
                    .is_some_and(|names| !names.is_empty()),
            service_account: account,
            may_read: Box::new(move |secret| {
                let access = access.as_ref();
                access.is_some_and(|access| access.may_get(&secret.namespace, &secret.name))
            }),
        })
    })
}

/// Makes the xDS streams check their access to Secrets again whenever `changes` announces a new result of authorization.
pub(crate) async fn reauthorize_on_change(mut changes: watch::Receiver<()>, source: MeshSource) {
    while changes.changed().await.is_ok() {
        let guard = source.lock_updates().await;
        source.reauthorize();
        drop(guard);
        tokio::time::sleep(MIN_REAUTHORIZE_INTERVAL).await;
    }
}

/// Returns the authorizer of xDS streams, which only lets a workload request its own configuration.
///
/// A client claims to be a workload through the xDS `Node` in its request. That workload must be the pod that the
/// client's token is bound to. If the token is not bound to a pod, the workload must run as the token's service
/// account. Cluster administrators may claim any workload.
pub fn admit(source: MeshSource) -> Admit {
    Arc::new(move |extensions: &Extensions, node: &Node| {
        let identity = extensions.get::<Identity>().ok_or_else(|| {
            Status::unauthenticated("a service account token or client certificate is required")
        })?;
        check(identity, node, |key| {
            let account = source.with_workloads(|mesh| {
                let pod = mesh.view().pods.get(key)?;
                Some(pod.service_account.clone())
            });
            account.ok_or_else(|| {
                Status::unavailable("the server has not finished loading the pods; retry later")
            })
        })
    })
}

fn check(
    identity: &Identity,
    node: &Node,
    account_of: impl Fn(&ObjectKey) -> Result<Option<String>, Status>,
) -> Result<(), Status> {
    if identity.is_master() {
        return Ok(());
    }
    let denied = |reason: String| {
        Err(Status::permission_denied(format!(
            "node {:?} does not belong to user {:?}: {reason}",
            node.id, identity.user
        )))
    };
    let Some((namespace, account)) = identity.service_account() else {
        return denied(
            "only the service accounts of workloads may request mesh configuration".to_owned(),
        );
    };

    let id: NodeId = node
        .id
        .parse()
        .map_err(|error| Status::invalid_argument(format!("{error}")))?;
    let metadata = trireme_proxy_xds::node::metadata(node);
    let claimed = |claimed: &str, actual: &str| claimed.is_empty() || claimed == actual;
    if id.namespace != namespace || !claimed(&metadata.namespace, namespace) {
        return denied(format!("the token belongs to namespace {namespace:?}"));
    }
    if !claimed(&metadata.service_account, account) {
        return denied(format!("the token belongs to service account {account:?}"));
    }
    if !claimed(&metadata.name, &id.pod) {
        return denied("the xDS node metadata names a different pod than the node ID".to_owned());
    }

    let bound = identity.extra.get(POD_NAME).and_then(|names| names.first());
    if let Some(pod) = bound {
        if *pod != id.pod {
            return denied(format!("the token is bound to pod {pod:?}"));
        }
        return Ok(());
    }

    match account_of(&ObjectKey::new(id.namespace, id.pod))? {
        Some(pod_account) if pod_account != account => denied(format!(
            "the pod in the xDS node ID uses service account {pod_account:?}"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use trireme_proxy_xds::node::NodeMetadata;

    use super::*;

    fn node(pod: &str, namespace: &str) -> Node {
        Node {
            id: format!("sidecar~10.42.0.7~{pod}.{namespace}~{namespace}.svc.cluster.local"),
            ..Node::default()
        }
    }

    fn bound(pod: &str) -> Identity {
        let mut identity = Identity::of_service_account("shop", "reviews", "uid");
        identity
            .extra
            .insert(POD_NAME.to_owned(), vec![pod.to_owned()]);
        identity
    }

    #[test]
    fn bound_token_only_authorizes_its_own_pod() {
        let nothing = |_: &ObjectKey| Ok(None);
        let authorize = |identity: &Identity, node: &Node| {
            check(identity, node, nothing).map_err(|status| status.message().to_owned())
        };
        assert_eq!(
            authorize(&bound("reviews-1"), &node("reviews-1", "shop")),
            Ok(())
        );

        let denied = authorize(&bound("reviews-1"), &node("reviews-2", "shop"));
        assert!(denied.is_err_and(|reason| reason.contains("bound to pod \"reviews-1\"")));
        let denied = authorize(&bound("reviews-1"), &node("reviews-1", "bank"));
        assert!(denied.is_err_and(|reason| reason.contains("to namespace \"shop\"")));
        let mut other = node("reviews-1", "shop");
        other.metadata = Some(
            NodeMetadata {
                service_account: "admin".into(),
                ..NodeMetadata::default()
            }
            .to_struct(),
        );

        let denied = authorize(&bound("reviews-1"), &other);
        assert!(denied.is_err_and(|reason| reason.contains("to service account \"reviews\"")));
        other.metadata = Some(
            NodeMetadata {
                name: "ledger-1".into(),
                ..NodeMetadata::default()
            }
            .to_struct(),
        );
        assert!(authorize(&bound("reviews-1"), &other).is_err());
    }

    #[test]
    fn unbound_token_authorizes_workloads_of_its_service_account() {
        let unbound = Identity::of_service_account("shop", "reviews", "uid");
        let of = |account: &'static str| move |_: &ObjectKey| Ok(Some(account.to_owned()));
        assert!(check(&unbound, &node("reviews-1", "shop"), of("reviews")).is_ok());
        assert!(check(&unbound, &node("ledger-1", "shop"), of("ledger")).is_err());
        assert!(check(&unbound, &node("machine", "shop"), |_| Ok(None)).is_ok());
    }

    #[test]
    fn unbound_token_is_not_accepted_before_the_pods_are_loaded() {
        let source = MeshSource::new();
        source.complete_without_workloads();
        let mut extensions = Extensions::new();
        extensions.insert(Identity::of_service_account("shop", "reviews", "uid"));
        let result = admit(source.clone())(&extensions, &node("ledger-1", "shop"));
        assert_eq!(result.unwrap_err().code(), tonic::Code::Unavailable);
        assert!(source.needs_workloads());
    }

    #[test]
    fn only_administrators_may_claim_any_node() {
        let admin = Identity::new("kubernetes-admin", ["system:masters"]);
        assert!(check(&admin, &node("a", "b"), |_| Ok(None)).is_ok());
        let person = Identity::new("jane", ["developers"]);
        assert!(check(&person, &node("a", "b"), |_| Ok(None)).is_err());
        let agent = Identity::new("system:node:one", ["system:nodes"]);
        assert!(check(&agent, &node("a", "b"), |_| Ok(None)).is_err());
    }
}
