//! Identifies the API resource from which a piece of configuration was generated, so that error responses can name that
//! resource.

use std::fmt;
use std::sync::Arc;

/// The API resource from which a route, cluster or virtual host was generated. It is read from the metadata field
/// `filter_metadata["istio"].fields["config"]`, which holds a path such as
/// `/apis/networking.istio.io/v1/namespaces/NS/virtual-service/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin(Arc<str>);

impl Origin {
    /// Creates an `Origin` from the API path of a resource, such as a VirtualService, as it appears in the `istio`
    /// metadata of the xDS configuration.
    #[must_use]
    pub fn new(path: &str) -> Origin {
        Origin(Arc::from(path))
    }

    /// Returns the path as it appears in the metadata.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.0
    }

    /// Returns the resource's kind as spelled in the path (such as `virtual-service`), its namespace and its name.
    #[must_use]
    pub fn parts(&self) -> Option<(&str, &str, &str)> {
        let (_, rest) = self.0.split_once("/namespaces/")?;
        let mut parts = rest.splitn(3, '/');
        let namespace = parts.next()?;
        let kind = parts.next()?;
        let name = parts.next()?;
        Some((kind, namespace, name))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            Some((kind, namespace, name)) => write!(out, "{kind} {namespace}/{name}"),
            None => out.write_str(&self.0),
        }
    }
}
