//! Structured authentication configuration (`AuthenticationConfiguration` of `apiserver.config.k8s.io`): trusted OIDC
//! issuers and anonymous access.
//!
//! This module validates the file and maps the claims of a verified token to a user. Key fetching and signature
//! verification are in `server/api/src/auth/oidc/`.

mod file;
mod mapping;
mod validate;

use trireme_cel::Program;
use trireme_model::status::Errors;

pub use mapping::ClaimError;

/// The supported `apiVersion` values of the file.
const VERSIONS: [&str; 2] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
];

/// A validated AuthenticationConfiguration.
#[derive(Debug)]
pub struct Configuration {
    pub issuers: Vec<Issuer>,
    pub anonymous: Anonymous,
}

/// The request paths on which anonymous requests are allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anonymous {
    AllPaths,
    /// Anonymous requests are allowed only on these paths.
    Paths(Vec<String>),
}

impl Anonymous {
    pub fn allows(&self, path: &str) -> bool {
        match self {
            Anonymous::AllPaths => true,
            Anonymous::Paths(paths) => paths.iter().any(|allowed| allowed == path),
        }
    }
}

impl Default for Configuration {
    /// Returns the configuration of a cluster that has no configuration file.
    fn default() -> Self {
        Configuration {
            issuers: Vec::new(),
            anonymous: Anonymous::AllPaths,
        }
    }
}

/// A trusted OIDC issuer, with its claim validation rules and claim mappings.
#[derive(Debug)]
pub struct Issuer {
    /// The issuer URL, which must equal the `iss` claim of its tokens.
    pub url: String,
    /// The URL of the OIDC discovery document.
    pub discovery_url: String,
    /// PEM CA bundle for verifying the issuer's TLS certificate. If empty, the system trust roots are used.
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

/// A CEL validation rule and the message to report when it fails.
#[derive(Debug)]
struct Rule {
    program: Program,
    message: String,
}

/// Where an attribute of an authenticated user, such as the name or the groups, comes from: a claim of the OIDC token,
/// or a CEL expression.
#[derive(Debug)]
enum Source {
    Unset,
    Claim { name: String, prefix: String },
    Expression(Program),
}

/// The user that a token authenticates.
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
    /// Parses an AuthenticationConfiguration in YAML or JSON. `cluster_issuer` is the issuer URL of the tokens that the
    /// cluster itself signs. The configuration must not list it as an OIDC issuer.
    ///
    /// # Errors
    /// Returns every validation error, each with its field path.
    pub fn parse(text: &str, cluster_issuer: &str) -> Result<Configuration, InvalidConfiguration> {
        let file: file::File =
            crate::config_file::parse(text).map_err(|error| InvalidConfiguration {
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
