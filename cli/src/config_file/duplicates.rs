//! Finds the keys that a configuration file sets twice. Only their last value takes effect.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};

use super::Role;

/// Returns the keys that are repeated at the top level or within a section of a valid file.
pub fn find(text: &str) -> BTreeSet<String> {
    let found: Option<Duplicates> = trireme_yaml::from_str(text).unwrap_or_default();
    found.unwrap_or_default().0
}

#[derive(Default)]
struct Duplicates(BTreeSet<String>);

impl<'de> Deserialize<'de> for Duplicates {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Duplicates, D::Error> {
        input.deserialize_map(Duplicates::default())
    }
}

impl<'de> Visitor<'de> for Duplicates {
    type Value = Duplicates;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a mapping")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Duplicates, A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(key) = entries.next_key::<String>()? {
            if Role::ALL.map(Role::name).contains(&key.as_str()) {
                let of_section: Option<Duplicates> = entries.next_value()?;
                self.0.extend(of_section.unwrap_or_default().0);
            } else {
                entries.next_value::<IgnoredAny>()?;
            }
            self.0.extend(seen.replace(key));
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repetition_within_one_mapping_counts() {
        let text =
            "name: a\nlabel: [x]\nlabel: [y]\nserver:\nnode:\n  name: b\n  taint: c\n  taint: d\n";
        assert_eq!(Vec::from_iter(find(text)), ["label", "taint"]);
        assert!(find("").is_empty());
    }
}
