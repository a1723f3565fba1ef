//! Tracks the load generators and experiments that a run creates, so that they can be deleted however the run ends.

use std::cell::RefCell;

use anyhow::Result;
use serde_json::Value;
use tokio::time::Instant;
use trireme_client::{Client, DeleteOptions};
use trireme_model::kinds::Kind;
use trireme_model::meta;

use super::api::retry;

/// An object that a run has created, or has tried to create.
#[derive(Clone)]
pub struct CreatedObject {
    pub kind: &'static Kind,
    pub namespace: String,
    pub name: String,
    /// The time of the first attempt to create the object.
    pub created_at: Instant,
}

/// Creates and deletes objects, and remembers those that may still exist.
pub struct CreatedObjects {
    client: Client,
    remaining: RefCell<Vec<CreatedObject>>,
}

impl CreatedObjects {
    pub fn new(client: Client) -> CreatedObjects {
        CreatedObjects {
            client,
            remaining: RefCell::default(),
        }
    }

    /// Returns the objects that have not been deleted yet.
    pub fn remaining(&self) -> Vec<CreatedObject> {
        self.remaining.borrow().clone()
    }

    /// Creates an object under a random name that starts with `prefix`.
    pub async fn create(
        &self,
        kind: &'static Kind,
        prefix: &str,
        mut object: Value,
    ) -> Result<CreatedObject> {
        let created = CreatedObject {
            kind,
            namespace: meta::namespace(&object).into(),
            name: format!("{prefix}-{:08x}", rand::random::<u32>()),
            created_at: Instant::now(),
        };
        meta::set_name(&mut object, &created.name);
        // A request can take effect although it fails or is cancelled, so the object is tracked first.
        self.remaining.borrow_mut().push(created.clone());

        match retry(|| self.client.create(kind, &created.namespace, &object)).await {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(created),
        }
    }

    /// Deletes an object. Succeeds if the object no longer exists.
    pub async fn delete(&self, object: &CreatedObject) -> Result<()> {
        let options = DeleteOptions::default();
        let client = &self.client;
        let request = || client.delete(object.kind, &object.namespace, &object.name, &options);
        if let Err(error) = retry(request).await
            && !error.is_not_found()
        {
            return Err(error.into());
        }

        self.remaining
            .borrow_mut()
            .retain(|other| other.kind != object.kind || other.name != object.name);
        Ok(())
    }
}
