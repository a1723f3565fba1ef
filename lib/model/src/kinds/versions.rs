//! Conversion of custom resources between their stored form and their served versions.
//!
//! A stored object is not rewritten when its CRD changes. Instead, each read first prunes and defaults the object with
//! the current schema of the version that it was stored in ([`Kind::apply_schema`]). The read then converts the object
//! to the requested version ([`Kind::convert_from_other_version`]), possibly through a conversion webhook
//! ([`Kind::conversion_webhook`]).

use serde_json::Value;

use super::{Kind, Origin};
use crate::meta::map_mut;

impl Kind {
    /// Returns true if stored objects can be served as this kind without conversion or defaulting.
    pub fn serves_stored_form(&self) -> bool {
        match &self.0 {
            // A CRD and a built-in kind can take turns serving these objects, and can store different versions.
            _ if self.is_gateway_api() => false,
            Origin::BuiltIn(_) => self.stored() == *self,
            Origin::Custom(custom) => custom.has_single_revision(),
        }
    }

    /// Returns this custom kind in the version given by `api_version`, whether or not that version is served. Returns
    /// `None` for built-in kinds, whose objects are always stored in one version.
    pub fn in_version(&self, api_version: &str) -> Option<Kind> {
        let Origin::Custom(custom) = &self.0 else {
            return None;
        };
        let version = api_version.strip_prefix(self.group())?.strip_prefix('/')?;
        custom.in_version(version).map(Kind::custom)
    }

    /// Returns the CRD's conversion webhook configuration. `None` means that conversion only changes `apiVersion`.
    pub fn conversion_webhook(&self) -> Option<&Value> {
        match &self.0 {
            Origin::BuiltIn(_) => None,
            Origin::Custom(custom) => custom.webhook(),
        }
    }

    /// Applies the current schema to a stored object of this version: prunes unknown fields and fills in new defaults.
    pub fn apply_schema(&self, object: &mut Value) {
        if let Origin::Custom(custom) = &self.0 {
            let schema = custom.schema();
            schema.prune(object);
            schema.drop_nulls(object);
            schema.apply_defaults(object);
        }
    }

    /// Converts an object from another version by setting its `apiVersion` and pruning unknown fields.
    pub fn convert_from_other_version(&self, object: &mut Value) {
        if let Origin::Custom(custom) = &self.0 {
            map_mut(object).insert("apiVersion".to_owned(), self.api_version().into());
            custom.schema().prune(object);
        }
    }

    #[deprecated(since = "0.2.0", note = "renamed to `serves_stored_form`")]
    pub fn shows_stored(&self) -> bool {
        self.serves_stored_form()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `conversion_webhook`")]
    pub fn converter(&self) -> Option<&Value> {
        self.conversion_webhook()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `apply_schema`")]
    pub fn renew(&self, object: &mut Value) {
        self.apply_schema(object)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `convert_from_other_version`")]
    pub fn adopt(&self, object: &mut Value) {
        self.convert_from_other_version(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::DEPLOYMENT;
    use crate::kinds::custom::ParsedCrd;
    use serde_json::json;

    #[test]
    fn stored_object_gets_current_schema() {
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
        let kinds = ParsedCrd::read(&definition).unwrap().kinds();
        let newest = &kinds[0];
        assert!(!newest.serves_stored_form() && newest.conversion_webhook().is_none());
        assert_eq!(newest.version(), "v2");
        let mut object = json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": "a"},
            "spec": {"old": "x", "gone": true}});
        let own = newest.in_version("example.com/v1").unwrap();
        own.apply_schema(&mut object);
        assert_eq!(object["spec"], json!({"old": "x", "size": 1}));
        newest.convert_from_other_version(&mut object);
        assert_eq!(object["apiVersion"], "example.com/v2");
        assert_eq!(object["spec"], json!({"size": 1}));
        assert!(DEPLOYMENT.in_version("apps/v1").is_none() && DEPLOYMENT.serves_stored_form());
    }
}
