//! Whom the cluster believes besides itself: `AuthenticationConfiguration` of apiserver.config.k8s.io.
//!
//! In: the file's text, then what a token claims whose signature was verified. Out: what is wrong with the file, by field; or
//! the user that the token is for, or why it is for none. Keys, signatures and requests are `server/api/src/auth/oidc/`.

mod file;
mod mapping;
mod validate;

use trireme_cel::Program;

use crate::kinds::Errors;

pub use mapping::ClaimError;

/// Groups and versions of the file.
const VERSIONS: [&str; 2] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
];

/// A file without faults.
#[derive(Debug)]
pub struct Configuration {
    pub issuers: Vec<Issuer>,
    pub anonymous: Anonymous,
}

/// Who may ask without saying who he is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anonymous {
    Everywhere,
    /// At these paths alone.
    Paths(Vec<String>),
}

impl Anonymous {
    pub fn allows(&self, path: &str) -> bool {
        match self {
            Anonymous::Everywhere => true,
            Anonymous::Paths(paths) => paths.iter().any(|allowed| allowed == path),
        }
    }
}

impl Default for Configuration {
    /// That of a cluster without a file.
    fn default() -> Self {
        Configuration {
            issuers: Vec::new(),
            anonymous: Anonymous::Everywhere,
        }
    }
}

/// Somebody who says who users are, and how to understand him.
#[derive(Debug)]
pub struct Issuer {
    /// As his tokens name him.
    pub url: String,
    /// Where he describes himself.
    pub discovery_url: String,
    /// Whom his server's certificate has to come from, in PEM; empty for the authorities that this machine knows.
    pub certificate_authority: String,
    pub audiences: Vec<String>,
    required_claims: Vec<(String, String)>,
    claim_rules: Vec<Rule>,
    username: Source,
    groups: Source,
    uid: Source,
    extra: Vec<(String, Program)>,
    user_rules: Vec<Rule>,
}

/// What has to hold, and what is said where it does not.
#[derive(Debug)]
struct Rule {
    program: Program,
    message: String,
}

/// Where something of a user comes from.
#[derive(Debug)]
enum Source {
    Unset,
    Claim { name: String, prefix: String },
    Expression(Program),
}

/// Who a token is for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: Vec<(String, Vec<String>)>,
}

/// An AuthenticationConfiguration cannot be parsed or fails validation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .errors.join("; "))]
pub struct InvalidConfiguration {
    /// One message for each invalid field.
    pub errors: Vec<String>,
}

impl Configuration {
    /// Reads a file, in YAML or JSON. `own` is the issuer of the cluster's own tokens, whom it cannot name.
    ///
    /// # Errors
    /// All that is wrong with it, each with its field.
    pub fn parse(text: &str, cluster_issuer: &str) -> Result<Configuration, InvalidConfiguration> {
        let file: file::File =
            trireme_yaml::from_str(text).map_err(|error| InvalidConfiguration {
                errors: vec![error.to_string()],
            })?;
        let mut errors = Errors::new();
        let configuration = validate::configuration(file, cluster_issuer, &mut errors);
        match errors.is_empty() {
            true => Ok(configuration),
            false => Err(InvalidConfiguration {
                errors: errors.iter().map(ToString::to_string).collect(),
            }),
        }
    }
}

#[cfg(test)]
mod tests;
