//! The EndpointSlices of one Service.

use std::sync::Arc;

use crate::endpoints::EndpointSlice;

/// The EndpointSlices of one Service, sorted by name. Most Services have one, and a `BTreeMap` would allocate room for 11.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slices(Vec<(String, Arc<EndpointSlice>)>);

impl Slices {
    /// Returns each slice with its name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Arc<EndpointSlice>)> {
        self.0.iter().map(|(name, slice)| (name, slice))
    }

    pub fn values(&self) -> impl Iterator<Item = &Arc<EndpointSlice>> {
        self.0.iter().map(|(_, slice)| slice)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.0.retain(|(other, _)| other != name);
    }

    /// Returns a slice for modification. Creates it if it does not exist.
    pub(crate) fn edit(&mut self, name: String) -> &mut EndpointSlice {
        let position = match self.0.binary_search_by(|(other, _)| other.cmp(&name)) {
            Ok(position) => position,
            Err(position) => {
                self.0.reserve_exact(1);
                self.0.insert(position, (name, Arc::default()));
                position
            }
        };
        let (_, slice) = &mut self.0[position];
        Arc::make_mut(slice)
    }
}
