//! The state of a simulated node, which its agent and its pods share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node as NodeObject;
use tokio::sync::watch;
use trireme_client::Client;

use super::World;
use super::services::Services;

pub struct Node {
    pub world: Rc<World>,
    pub name: String,
    pub client: Client,
    pub services: RefCell<Services>,
    pub object: watch::Receiver<Option<Arc<NodeObject>>>,
    /// The memory of all main containers.
    pub memory_used: Rc<Cell<u64>>,
    /// Counts the changes with a terminating endpoint that the node has received, by the ID of their Service.
    pub terminations: watch::Sender<BTreeMap<String, u64>>,
}
