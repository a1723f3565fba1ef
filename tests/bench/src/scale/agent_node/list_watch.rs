//! The requests of an informer, without its memory for each object.

use anyhow::Context as _;
use trireme_client::{Change, Client, Error, ListOptions, WatchEvent, WatchOptions};
use trireme_model::kinds::Kind;
use trireme_model::meta;

use super::RETRY_DELAY;

/// Lists and watches a kind. Calls `handle` with each added or modified object, and with [`Change::Progress`] after each
/// list. Returns only on a permanent error.
pub async fn run(
    client: &Client,
    kind: &Kind,
    options: ListOptions,
    mut handle: impl FnMut(Change),
) -> anyhow::Result<()> {
    let mut version = None;
    loop {
        match resume(client, kind, &options, &mut version, &mut handle).await {
            Ok(()) => {}
            Err(error) if error.is_gone() => version = None,
            Err(error) if error.is_retryable() => {}
            Err(error) => {
                return Err(error)
                    .with_context(|| format!("failed to watch {}", kind.group_resource()));
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Watches from `version` until the watch ends. Lists first if there is no version.
async fn resume(
    client: &Client,
    kind: &Kind,
    options: &ListOptions,
    version: &mut Option<String>,
    handle: &mut impl FnMut(Change),
) -> Result<(), Error> {
    let version = match version {
        Some(version) => version,
        None => {
            let list = client.list(kind, options).await?;
            for object in list.items {
                handle(Change::Upsert(object));
            }
            handle(Change::Progress {
                resource_version: list.resource_version.clone(),
            });
            version.insert(list.resource_version)
        }
    };

    let options = WatchOptions {
        namespace: options.namespace.clone(),
        label_selector: options.label_selector.clone(),
        field_selector: options.field_selector.clone(),
        resource_version: version.clone(),
        bookmarks: true,
    };
    let mut watch = client.watch(kind, &options).await?;
    while let Some(event) = watch.next().await {
        match event? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                meta::resource_version(&object).clone_into(version);
                handle(Change::Upsert(object));
            }
            WatchEvent::Deleted(object) | WatchEvent::Bookmark(object) => {
                meta::resource_version(&object).clone_into(version);
            }
        }
    }
    Ok(())
}
