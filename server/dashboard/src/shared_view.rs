//! Access to the controllers' view on this server. In a large cluster, decoding all pods again for one scheduling
//! explanation would take several times the server's memory.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use trireme_controllers::{Object, ObjectKey, View, scheduler};
use trireme_model::kinds::CONFIG_MAP;
use trireme_model::scheduler as scheduler_config;
use trireme_model::status::Status;

/// How long a request waits for a view that is still loading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub struct SharedView(watch::Sender<Option<mpsc::Sender<ViewRequest>>>);

/// A request for the objects that the scheduler reads. If it is dropped, the dashboard lists them through the API.
pub struct ViewRequest(oneshot::Sender<Vec<Object>>);

impl SharedView {
    /// Makes the caller the owner of the view, until it drops the receiver.
    pub fn serve(&self) -> mpsc::Receiver<ViewRequest> {
        let (sender, receiver) = mpsc::channel(1);
        self.0.send_replace(Some(sender));
        receiver
    }

    /// Returns the objects that the scheduler reads, or `None` if this server does not share a view.
    pub(crate) async fn objects(&self) -> Result<Option<Vec<Object>>, Status> {
        let owner = self.0.borrow().clone();
        let (sender, receiver) = oneshot::channel();
        let response = async {
            owner?.send(ViewRequest(sender)).await.ok()?;
            receiver.await.ok()
        };
        let loading =
            |_| Status::too_many_requests("the server is still loading the pods; try again", 1);
        tokio::time::timeout(RESPONSE_TIMEOUT, response)
            .await
            .map_err(loading)
    }
}

impl ViewRequest {
    /// Sends references to the objects, without copying them.
    pub fn respond(self, view: &View) {
        let config = ObjectKey::new(
            scheduler_config::CONFIG_NAMESPACE,
            scheduler_config::CONFIG_MAP,
        );
        let mut objects = Vec::from_iter(view.get(CONFIG_MAP, &config));
        for kind in scheduler::required_kinds() {
            let keys = view.keys(kind, None);
            objects.extend(keys.iter().filter_map(|key| view.get(kind, key)));
        }
        // The user may have stopped waiting.
        let _ = self.0.send(objects);
    }
}
