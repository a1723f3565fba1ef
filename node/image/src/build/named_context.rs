//! Named contexts (`--build-context`), which take the place of an image or a stage of the same name.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::copying::Owner;
use super::error::{BuildError, NamedContextError};
use super::remote::Remote;
use super::scratch::Scratch;
use super::sources::SourceTree;
use super::{BuildOptions, context};
use crate::reference::Reference;
use crate::root::Root;
use crate::store::Inner;

pub(super) enum NamedContext {
    Image(String),
    Files(SourceTree),
}

#[derive(Default)]
pub(super) struct NamedContexts {
    by_name: BTreeMap<String, NamedContext>,
    checkouts: Vec<Scratch>,
}

/// Gives all spellings of an image name, such as `alpine` and `alpine:latest`, the same key.
fn key(name: &str) -> String {
    let parsed = Reference::parse(name).or_else(|_| Reference::parse(&name.to_lowercase()));
    parsed.map_or_else(|_| name.to_owned(), |reference| reference.to_string())
}

impl NamedContexts {
    pub async fn open(store: &Inner, options: &BuildOptions) -> Result<NamedContexts, BuildError> {
        let mut contexts = NamedContexts::default();
        for (name, source) in &options.named_contexts {
            let context = contexts.fetch(store, options, source).await;
            let context = context.map_err(|cause| BuildError::NamedContext {
                name: name.clone(),
                cause: Box::new(cause),
            })?;
            contexts.by_name.insert(key(name), context);
        }
        Ok(contexts)
    }

    pub fn get(&self, name: &str) -> Option<&NamedContext> {
        self.by_name.get(&key(name))
    }

    async fn fetch(
        &mut self,
        store: &Inner,
        options: &BuildOptions,
        source: &str,
    ) -> Result<NamedContext, NamedContextError> {
        if let Some(image) = source.strip_prefix("docker-image://") {
            return Ok(NamedContext::Image(image.to_owned()));
        }
        let (directory, ignore_rules) =
            if let Some(Remote::Git(repository)) = Remote::parse(source)? {
                let checkout = Scratch::new(store)?;
                repository.check_out(checkout.path(), None, options).await?;
                let found = SourceTree::image(vec![checkout.path().to_owned()])
                    .find(&repository.directory)?;
                let directory = checkout.path().join(found.path);
                self.checkouts.push(checkout);
                (directory, repository.ignore_rules(false)?)
            } else if source.contains("://") {
                return Err(NamedContextError::UnsupportedUrl);
            } else {
                let directory = context::directory(Path::new(source))?;
                // The empty file name selects the directory's own `.dockerignore`.
                let rules = context::load_ignore_rules(&directory, &directory.join(""))?;
                (directory, rules)
            };
        Ok(NamedContext::Files(SourceTree {
            root: Root::context(directory),
            ignore_rules: Arc::new(ignore_rules),
            owner: Owner::ROOT,
        }))
    }
}
