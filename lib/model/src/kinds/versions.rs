//! Objects of defined kinds between the store and the versions that they are served in.
//!
//! An object stays in the form that it was written in, whatever its definition says since. Whoever reads it brings it to the
//! schema that its version has today ([`Kind::renew`]), and then to the version that is asked for ([`Kind::adopt`]), where a
//! webhook may come in between ([`Kind::converter`]).

use serde_json::Value;

use super::{Form, Kind};
use crate::meta::map_mut;

impl Kind {
    /// Whether objects lie in the store as this kind shows them.
    pub fn shows_stored(&self) -> bool {
        match &self.0 {
            Form::BuiltIn(_) => self.stored() == *self,
            Form::Custom(custom) => custom.is_untouched(),
        }
    }

    /// The same kind in the version that an object names, served or not. Built-in kinds have none that objects could be in.
    pub fn in_version(&self, api_version: &str) -> Option<Kind> {
        let Form::Custom(custom) = &self.0 else {
            return None;
        };
        let version = api_version.strip_prefix(self.group())?.strip_prefix('/')?;
        custom.in_version(version).map(Kind::custom)
    }

    /// Who converts objects between versions, as the definition describes it. None: only their `apiVersion` changes.
    pub fn converter(&self) -> Option<&Value> {
        match &self.0 {
            Form::BuiltIn(_) => None,
            Form::Custom(custom) => custom.webhook(),
        }
    }

    /// Fits an object of this version that was written some time ago: fields that are known no longer go, new ones get their
    /// defaults.
    pub fn renew(&self, object: &mut Value) {
        if let Form::Custom(custom) = &self.0 {
            let schema = custom.schema();
            schema.prune(object);
            schema.drop_nulls(object);
            schema.fill(object);
        }
    }

    /// Takes an object over from another version.
    pub fn adopt(&self, object: &mut Value) {
        if let Form::Custom(custom) = &self.0 {
            map_mut(object).insert("apiVersion".to_owned(), self.api_version().into());
            custom.schema().prune(object);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::DEPLOYMENT;
    use crate::kinds::custom::Definition;
    use serde_json::json;

    #[test]
    fn an_object_that_was_kept_gets_the_form_of_today() {
        let schema = |fields: Value| {
            let spec = json!({"type": "object", "properties": fields});
            json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}})
        };
        let definition = json!({"metadata": {"name": "tabs.example.com", "generation": 2}, "spec": {
        "group": "example.com", "scope": "Cluster", "names": {"plural": "tabs", "kind": "Tab"},
        "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": schema(json!({
                "size": {"type": "integer", "default": 1}, "old": {"type": "string"}}))},
            {"name": "v2", "served": true, "storage": false, "schema": schema(json!({"size": {"type": "integer"}}))},
        ]}});
        let kinds = Definition::read(&definition).unwrap().kinds();
        let newest = &kinds[0];
        assert!(!newest.shows_stored() && newest.converter().is_none());
        assert_eq!(newest.version(), "v2");
        let mut object = json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": "a"},
            "spec": {"old": "x", "gone": true}});
        let own = newest.in_version("example.com/v1").unwrap();
        own.renew(&mut object);
        assert_eq!(object["spec"], json!({"old": "x", "size": 1}));
        newest.adopt(&mut object);
        assert_eq!(object["apiVersion"], "example.com/v2");
        assert_eq!(object["spec"], json!({"size": 1}));
        assert!(DEPLOYMENT.in_version("apps/v1").is_none() && DEPLOYMENT.shows_stored());
    }
}
