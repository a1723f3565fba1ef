//! The report of a restored network resource.

use crate::netlink::Entry;

/// A kind of network resource that Trireme restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Route,
    Rule,
    Address,
    Link,
    Neighbour,
}

/// A resource that was missing or altered, and has been restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    pub resource: Resource,
    /// Names the resource, as in `the route to 10.42.1.0/24`.
    pub subject: String,
}

impl Repair {
    pub(crate) fn of_link(name: &str) -> Repair {
        Repair {
            resource: Resource::Link,
            subject: format!("the interface {name}"),
        }
    }
}

impl From<&Entry> for Repair {
    fn from(entry: &Entry) -> Repair {
        let resource = match entry {
            Entry::Route { .. } => Resource::Route,
            Entry::Rule { .. } => Resource::Rule,
            Entry::Address { .. } => Resource::Address,
            Entry::Neighbour { .. } => Resource::Neighbour,
        };
        Repair {
            resource,
            subject: entry.to_string(),
        }
    }
}
