//! The versions of a custom resource, and how objects are converted between them.

use serde_json::Value;

use super::{Kind, Origin};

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

    #[deprecated(since = "0.2.0", note = "renamed to `serves_stored_form`")]
    pub fn shows_stored(&self) -> bool {
        self.serves_stored_form()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `conversion_webhook`")]
    pub fn converter(&self) -> Option<&Value> {
        self.conversion_webhook()
    }
}
