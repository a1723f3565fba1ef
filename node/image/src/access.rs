//! Credential verification for cached images (KEP-2535, the kubelet's policy `NeverVerifyPreloadedImages`).
//!
//! An image that a pod's pull secret brought to the node may be used only by pods that have the same Secret or the same
//! credential. Any other pod must first show the registry that it may pull the image.

use serde::{Deserialize, Serialize};

use crate::credentials::{Credential, PullSecrets};
use crate::digest;
use crate::reference::Reference;

/// The number of fingerprints that are kept for an image. The oldest are dropped, which only costs their pods a request
/// to the registry. The kubelet keeps 100 Secrets, and each has two fingerprints.
const MAX_FINGERPRINTS: usize = 200;

/// The pods that may use a cached image without asking its registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Access {
    /// Every pod. The image was imported or built, or was pulled anonymously or with the node's own credentials.
    #[default]
    Open,
    /// Pods that have one of these Secrets or credentials, which are stored as hashes.
    Restricted(Vec<String>),
}

impl Access {
    pub fn is_open(&self) -> bool {
        *self == Access::Open
    }

    /// Returns the access that follows from a pull in which the registry accepted `accepted`.
    pub fn after_pull(
        image_id: &str,
        reference: &Reference,
        secrets: &PullSecrets,
        accepted: Option<&Credential>,
    ) -> Access {
        let fingerprints: Vec<String> = secrets
            .matching_from_pod(reference)
            .filter(|(_, credential)| Some(*credential) == accepted)
            .flat_map(|(uid, credential)| fingerprints(image_id, uid, credential))
            .collect();
        match fingerprints.is_empty() {
            true => Access::Open,
            false => Access::Restricted(fingerprints),
        }
    }

    pub fn allows(&self, image_id: &str, reference: &Reference, secrets: &PullSecrets) -> bool {
        let Access::Restricted(verified) = self else {
            return true;
        };
        secrets
            .matching_from_pod(reference)
            .flat_map(|(uid, credential)| fingerprints(image_id, uid, credential))
            .any(|fingerprint| verified.contains(&fingerprint))
    }

    /// Adds the pods that `other` allows.
    pub fn extend(&mut self, other: Access) {
        let (Access::Restricted(verified), Access::Restricted(added)) = (&mut *self, other) else {
            *self = Access::Open;
            return;
        };
        for fingerprint in added {
            if !verified.contains(&fingerprint) {
                verified.push(fingerprint);
            }
        }
        verified.drain(..verified.len().saturating_sub(MAX_FINGERPRINTS));
    }
}

/// Returns a hash of the Secret's identity, which survives the rotation of its password, and a hash of the credential,
/// which its copies in other namespaces share. The image ID is the salt.
fn fingerprints(image_id: &str, secret_uid: &str, credential: &Credential) -> [String; 2] {
    let hash = |parts: &[&str]| digest::of(format!("{image_id}{parts:?}").as_bytes());
    let of_credential = match credential {
        Credential::Basic { username, password } => hash(&["basic", username, password.expose()]),
        Credential::Identity(token) => hash(&["identity", token.expose()]),
        Credential::Bearer(token) => hash(&["bearer", token.expose()]),
    };
    [hash(&["secret", secret_uid]), of_credential]
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "sha256:1";

    fn image() -> Reference {
        Reference::parse("registry.example/app:1").unwrap()
    }

    fn secret(uid: &str, registry: &str, password: &str) -> PullSecrets {
        let json = format!(r#"{{"{registry}": {{"username": "u", "password": "{password}"}}}}"#);
        let mut content = PullSecrets::none();
        content.add_docker_cfg(json.as_bytes()).unwrap();
        let mut secrets = PullSecrets::none();
        secrets.add_pod_secret(uid, content);
        secrets
    }

    fn pulled_with(secrets: &PullSecrets) -> Access {
        Access::after_pull(ID, &image(), secrets, secrets.matching(&image()).first())
    }

    #[test]
    fn only_the_same_secret_or_credential_is_allowed() {
        let access = pulled_with(&secret("a", "registry.example", "right"));
        let allows = |secrets: PullSecrets| access.allows(ID, &image(), &secrets);
        assert!(allows(secret("a", "registry.example", "rotated")));
        assert!(allows(secret("copy", "registry.example", "right")));
        assert!(!allows(secret("b", "registry.example", "wrong")));
        assert!(!allows(secret("a", "other.example", "right")));
        assert!(!allows(PullSecrets::none()));
    }

    #[test]
    fn an_anonymous_pull_opens_the_image() {
        let secrets = secret("a", "registry.example", "right");
        let mut access = pulled_with(&secrets);
        access.extend(Access::after_pull(ID, &image(), &secrets, None));
        assert!(access.is_open());

        access.extend(pulled_with(&secrets));
        assert!(access.is_open());
    }

    #[test]
    fn the_oldest_secrets_are_forgotten_at_the_limit() {
        let numbered = |n: usize| secret(&n.to_string(), "registry.example", &n.to_string());
        let mut access = pulled_with(&numbered(0));
        for number in 1..=MAX_FINGERPRINTS / 2 {
            access.extend(pulled_with(&numbered(number)));
        }
        assert!(!access.allows(ID, &image(), &numbered(0)));
        assert!(access.allows(ID, &image(), &numbered(1)));
    }
}
