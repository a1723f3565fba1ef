//! Determines the controller of an Ingress from current and deleted IngressClasses.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{CONTROLLER, is_built_in};

/// Annotation on the Namespace `kube-system` that lists, as JSON, the IngressClasses that once belonged to a
/// third-party ingress controller. It keeps the built-in gateway from taking over their Ingresses. Admission control
/// updates it in the same transaction that changes or deletes the IngressClass.
pub const FORMER_CLASSES_ANNOTATION: &str = "trireme.dev/former-ingress-classes";

/// An existing IngressClass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Class {
    pub controller: String,
    pub is_default: bool,
}

/// A record of an IngressClass that belonged to another controller. The record is kept after the class is deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FormerClass {
    pub controller: String,
    /// The last time at which the class was a default class, in seconds since the epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_until: Option<i64>,
}

/// Current and former IngressClasses by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Classes {
    pub present: BTreeMap<String, Class>,
    pub former: BTreeMap<String, FormerClass>,
}

/// The controller that is responsible for an Ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignment<'a> {
    BuiltIn,
    Other,
    /// The Ingress belonged to a third-party controller through an IngressClass that has since been deleted or is no
    /// longer the default. The built-in gateway does not serve such an Ingress.
    Orphaned {
        class: &'a str,
        controller: &'a str,
    },
}

/// Parses the value of [`FORMER_CLASSES_ANNOTATION`]. Admission rejects values that do not parse.
pub fn former_classes(
    annotation: &str,
) -> Result<BTreeMap<String, FormerClass>, serde_json::Error> {
    serde_json::from_str(annotation)
}

impl Classes {
    /// Returns the controller of an Ingress with this class and creation time.
    pub fn assignment(&self, class: Option<&str>, created: Option<Timestamp>) -> Assignment<'_> {
        let former = match class.filter(|name| !name.is_empty()) {
            Some(class) => match self.present.get(class) {
                Some(present) if is_built_in(&present.controller) => return Assignment::BuiltIn,
                Some(_) => return Assignment::Other,
                None => self.former.get_key_value(class),
            },
            None => {
                let mut present = self.present.values();
                if present.any(|present| present.is_default && !is_built_in(&present.controller)) {
                    return Assignment::Other;
                }
                let created = created.map_or(i64::MIN, |time| time.as_second());
                let mut former = self.former.iter();
                former.find(|(_, entry)| entry.default_until.is_some_and(|until| created <= until))
            }
        };
        former.map_or(Assignment::BuiltIn, |(class, entry)| Assignment::Orphaned {
            class,
            controller: &entry.controller,
        })
    }
}

/// Returns the message that explains why the built-in gateway does not serve an orphaned Ingress and how to fix it.
pub fn orphaned_message(class: &str, controller: &str) -> String {
    format!(
        "the built-in gateway does not serve this Ingress, because controller {controller} previously served it \
         through IngressClass {class:?}. Reinstall that controller, or set spec.ingressClassName to a class whose \
         controller is {CONTROLLER}"
    )
}
