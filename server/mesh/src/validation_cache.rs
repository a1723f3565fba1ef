//! Caches which generated xDS resources the proxy's parser accepts.

use std::collections::BTreeSet;
use std::sync::Mutex;

use trireme_proxy_xds::parse;
use trireme_sync::lock;

use crate::resource::Resource;

/// Maximum number of digests in the cache of xDS resources that are known to be valid. The digests take about 1 MB in
/// total. The limit is several times the number of listeners and routes in a large mesh.
const MAX_CACHED_DIGESTS: usize = 65_536;

/// Digests of the resources that the proxy's parser has accepted. Parsing is slow because it compiles regular
/// expressions. Most generated resources are identical to earlier resources, so this cache avoids most of the parsing.
#[derive(Debug, Default)]
pub struct ValidationCache(Mutex<BTreeSet<u64>>);

impl ValidationCache {
    /// Encodes `message` as an xDS resource. If the proxy's parser rejects the message, `repair` is first called to
    /// remove or replace the invalid parts.
    pub fn resource<M: prost::Message + prost::Name>(
        &self,
        name: String,
        mut message: M,
        repair: fn(&mut M),
    ) -> Resource {
        let passed = || lock(&self.0);
        let resource = Resource::new(name, &message);
        if passed().contains(&resource.version) {
            return resource;
        }
        if parse::resource(&resource.body).is_err() {
            repair(&mut message);
            return Resource::new(resource.name, &message);
        }
        let mut passed = passed();
        if passed.len() >= MAX_CACHED_DIGESTS {
            passed.clear();
        }
        passed.insert(resource.version);
        resource
    }
}
