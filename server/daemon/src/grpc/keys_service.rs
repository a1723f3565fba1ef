//! The `trireme.raft.Keys` gRPC service: it receives the next keys of a rotation, and tells nodes what to trust.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use trireme_api::revocation::NODE_PROGRESS;
use trireme_api::{Api, Identity, Permission};
use trireme_client::LONG_POLL_DURATION;
use trireme_proto::raft::keys_server::Keys;
use trireme_proto::raft::{PollTrustReply, PollTrustRequest, StageReply, StageRequest, TrustState};

use crate::rotation::{self, Rotator};
use crate::security::access::{node_names, records, revocation_list};

/// The trust state for nodes, and the step of the key rotation that produced it.
#[derive(Default)]
pub struct Published {
    state: TrustState,
    step: String,
}

pub struct KeysService {
    pub rotator: Arc<Rotator>,
    pub published: watch::Receiver<Arc<Published>>,
    pub shutdown: CancellationToken,
}

/// Keeps `published` up to date. Never returns.
pub async fn publish_trust(rotator: &Rotator, api: &Api, published: watch::Sender<Arc<Published>>) {
    let trust = &rotator.credentials.trust;
    let mut inputs = None;
    let mut could_enroll = false;
    loop {
        // Nodes must enroll once the cluster version allows it, so wake their polls.
        let can_enroll = records::is_supported(&rotator.replica);
        if std::mem::replace(&mut could_enroll, can_enroll) != can_enroll {
            published.send_modify(|_| {});
        }

        // Read the step first, so that the state is at least as new.
        let step = rotator.applied.borrow().clone();
        let bundle = trust.ca_bundle_pem();
        let list = trust.revocations();
        let is_unchanged = inputs
            .as_ref()
            .is_some_and(|(old_step, old_bundle, old_list)| {
                *old_step == step && *old_bundle == bundle && Arc::ptr_eq(old_list, &list)
            });

        if !is_unchanged {
            let revocations = revocation_list::without_nodes(&list).to_text();
            let content = [&step, &*bundle, &revocations].join("\n");
            let state = TrustState {
                digest: trireme_identity::fingerprint(content.as_bytes()),
                ca_pem: bundle.to_string(),
                revocations,
                token_key_id: api.service_account_key_id(),
                must_enroll: false,
            };
            if published.borrow().state != state {
                let step = step.clone();
                published.send_replace(Arc::new(Published { state, step }));
            }
            inputs = Some((step, bundle, list));
        }
        tokio::time::sleep(rotation::POLL_INTERVAL).await;
    }
}

#[tonic::async_trait]
impl Keys for KeysService {
    async fn stage(&self, request: Request<StageRequest>) -> Result<Response<StageReply>, Status> {
        Permission::RotateCa.require(&request).await?;
        self.rotator.save_staged(request.get_ref())?;
        Ok(Response::new(StageReply {}))
    }

    async fn poll_trust(
        &self,
        request: Request<PollTrustRequest>,
    ) -> Result<Response<PollTrustReply>, Status> {
        let node = request.extensions().get().and_then(Identity::node);
        let node = node.ok_or_else(|| Status::permission_denied("only nodes may call this"))?;
        let waiting = self.wait_for_change(node, &request.get_ref().digest);
        let waiting = tokio::time::timeout(LONG_POLL_DURATION, waiting);
        let state = match self.shutdown.run_until_cancelled(waiting).await {
            Some(Ok(state)) => Some(state?),
            Some(Err(_)) => None,
            None => return Err(Status::unavailable("this server is stopping")),
        };
        Ok(Response::new(PollTrustReply { state }))
    }
}

impl KeysService {
    async fn wait_for_change(&self, node: &str, digest: &str) -> Result<TrustState, Status> {
        let replica = &self.rotator.replica;
        let mut published = self.published.clone();
        loop {
            let current = published.borrow_and_update().clone();
            if current.state.digest == digest && !node_names::must_enroll(replica, node)? {
                if !current.step.is_empty() {
                    let key = format!("{NODE_PROGRESS}{node}");
                    records::ensure(replica, key, current.step.clone()).await?;
                }
                if published.changed().await.is_err() {
                    return Err(Status::unavailable("this server is stopping"));
                }
                continue;
            }

            // A server that lags would make the node trust a CA again that the cluster has dropped.
            records::catch_up(replica).await?;
            let is_current = self.rotator.is_current()?
                && current.step == *self.rotator.applied.borrow()
                && !current.state.digest.is_empty();
            if is_current {
                return Ok(TrustState {
                    must_enroll: node_names::must_enroll(replica, node)?,
                    ..current.state.clone()
                });
            }
            tokio::time::sleep(rotation::POLL_INTERVAL).await;
        }
    }
}
