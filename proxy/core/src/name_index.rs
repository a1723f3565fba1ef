//! A hash index from names to positions. A lookup takes one hash and almost always one comparison. An ordered map would
//! be slow for cluster names, because each of its comparisons has to scan a long shared prefix such as `outbound|80||`.

use std::sync::Arc;

use twox_hash::XxHash64;

/// An index of distinct names, which maps each name to its position in the input order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NameIndex {
    names: Vec<Arc<str>>,
    /// An open-addressing table with linear probing, at most half full. Unused slots contain `EMPTY`.
    table: Vec<u32>,
}

const EMPTY: u32 = u32::MAX;

impl NameIndex {
    /// Builds an index of `names`.
    #[must_use]
    pub fn new(names: impl Iterator<Item = Arc<str>>) -> NameIndex {
        let names: Vec<Arc<str>> = names.collect();
        let mut table = vec![EMPTY; (names.len() * 2).next_power_of_two().max(2)];
        let mask = table.len() - 1;
        for (position, name) in names.iter().enumerate() {
            let mut at = hash(name) & mask;
            while table[at] != EMPTY {
                at = (at + 1) & mask;
            }
            table[at] = u32::try_from(position).unwrap_or(EMPTY);
        }
        NameIndex { names, table }
    }

    /// Returns the position of `name`.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<usize> {
        if self.names.is_empty() {
            return None;
        }
        let mask = self.table.len() - 1;
        let mut at = hash(name) & mask;
        loop {
            match self.table[at] {
                EMPTY => return None,
                position if &*self.names[position as usize] == name => {
                    return Some(position as usize);
                }
                _ => at = (at + 1) & mask,
            }
        }
    }
}

#[allow(clippy::cast_possible_truncation)]
fn hash(name: &str) -> usize {
    XxHash64::oneshot(0, name.as_bytes()) as usize
}
