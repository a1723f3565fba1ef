//! Interning of node names, so that all endpoints on a node share one copy of its name.

use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct NodeNames {
    names: BTreeSet<Arc<str>>,
    /// The number of names at which the unused ones are removed: twice the number that the last removal kept.
    limit: usize,
}

impl NodeNames {
    pub fn intern(&mut self, name: &str) -> Arc<str> {
        if let Some(shared) = self.names.get(name) {
            return shared.clone();
        }
        if self.names.len() >= self.limit {
            self.names.retain(|name| Arc::strong_count(name) > 1);
            self.limit = 2 * self.names.len();
        }

        let shared = Arc::<str>::from(name);
        self.names.insert(shared.clone());
        shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_in_use_are_kept() {
        let mut names = NodeNames::default();
        let in_use = names.intern("in-use");
        for number in 0..100 {
            names.intern(&format!("node-{number}"));
        }

        assert!(Arc::ptr_eq(&in_use, &names.intern("in-use")));
        assert_eq!(names.names.len(), 2);
    }
}
