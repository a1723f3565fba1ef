//! The authorization flags of `trireme server`, which are those of kube-apiserver.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use serde_json::{Value, json};
use trireme_daemon::AuthorizationSource;

const WEBHOOK: &str = "Webhook";

#[derive(Args, Debug)]
pub struct AuthorizationFlags {
    /// Path to an AuthorizationConfiguration file that lists the authorizers, such as webhooks. Reloaded when it
    /// changes
    #[arg(
        long,
        value_name = "FILE",
        env = "TRIREME_AUTHORIZATION_CONFIG",
        conflicts_with_all = ["authorization_mode", "authorization_webhook_config_file"]
    )]
    authorization_config: Option<PathBuf>,
    /// Authorizers in the order in which they are consulted, comma-separated [default: Node,RBAC]
    #[arg(
        long,
        value_name = "MODES",
        env = "TRIREME_AUTHORIZATION_MODE",
        value_delimiter = ',',
        value_parser = ["Node", "RBAC", WEBHOOK, "AlwaysAllow", "AlwaysDeny"]
    )]
    authorization_mode: Vec<String>,
    /// Path to the kubeconfig file of the webhook in --authorization-mode
    #[arg(
        long,
        value_name = "FILE",
        env = "TRIREME_AUTHORIZATION_WEBHOOK_CONFIG_FILE"
    )]
    authorization_webhook_config_file: Option<PathBuf>,
    /// API version of the SubjectAccessReviews for the webhook in --authorization-mode
    #[arg(
        long,
        value_name = "VERSION",
        env = "TRIREME_AUTHORIZATION_WEBHOOK_VERSION",
        default_value = "v1beta1",
        value_parser = ["v1", "v1beta1"]
    )]
    authorization_webhook_version: String,
    /// How long to cache allowing responses of the webhook in --authorization-mode; 0s disables the cache
    #[arg(
        long,
        value_name = "DURATION",
        env = "TRIREME_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL",
        default_value = "5m"
    )]
    authorization_webhook_cache_authorized_ttl: String,
    /// How long to cache all other responses of the webhook in --authorization-mode; 0s disables the cache
    #[arg(
        long,
        value_name = "DURATION",
        env = "TRIREME_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL",
        default_value = "30s"
    )]
    authorization_webhook_cache_unauthorized_ttl: String,
}

impl AuthorizationFlags {
    /// Returns `None` if the flags leave the default authorizers in effect.
    pub fn source(&self) -> Result<Option<AuthorizationSource>> {
        if let Some(file) = &self.authorization_config {
            return Ok(Some(AuthorizationSource::File(file.clone())));
        }
        let modes = &self.authorization_mode;
        let has_webhook = modes.iter().any(|mode| mode == WEBHOOK);
        if !has_webhook && self.authorization_webhook_config_file.is_some() {
            bail!("--authorization-webhook-config-file requires Webhook in --authorization-mode");
        }
        if modes.is_empty() {
            return Ok(None);
        }

        let authorizers = modes.iter().map(|mode| match mode.as_str() {
            WEBHOOK => Ok(json!({"type": mode, "name": "default", "webhook": self.webhook()?})),
            _ => Ok(json!({"type": mode, "name": mode.to_lowercase()})),
        });
        let config = json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthorizationConfiguration",
            "authorizers": authorizers.collect::<Result<Vec<Value>>>()?,
        });
        Ok(Some(AuthorizationSource::Flags(config.to_string())))
    }

    fn webhook(&self) -> Result<Value> {
        let Some(kubeconfig) = &self.authorization_webhook_config_file else {
            bail!("Webhook in --authorization-mode requires --authorization-webhook-config-file");
        };
        let kubeconfig = std::path::absolute(kubeconfig)?;
        let authorized_ttl = &self.authorization_webhook_cache_authorized_ttl;
        let unauthorized_ttl = &self.authorization_webhook_cache_unauthorized_ttl;
        // In a configuration file, a TTL of zero selects the default.
        let is_positive = |ttl: &str| ttl.contains(|digit: char| ('1'..='9').contains(&digit));
        Ok(json!({
            "timeout": "30s",
            "failurePolicy": "NoOpinion",
            "subjectAccessReviewVersion": self.authorization_webhook_version,
            "authorizedTTL": authorized_ttl,
            "cacheAuthorizedRequests": is_positive(authorized_ttl),
            "unauthorizedTTL": unauthorized_ttl,
            "cacheUnauthorizedRequests": is_positive(unauthorized_ttl),
            "connectionInfo": {
                "type": "KubeConfigFile",
                "kubeConfigFile": kubeconfig.to_string_lossy(),
            },
        }))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Server {
        #[command(flatten)]
        flags: AuthorizationFlags,
    }

    fn source(flags: &str) -> Result<Option<AuthorizationSource>> {
        let arguments = ["server"].into_iter().chain(flags.split_whitespace());
        Server::try_parse_from(arguments)?.flags.source()
    }

    #[test]
    fn modes_become_a_configuration() {
        assert!(source("").unwrap().is_none());
        let flags = "--authorization-mode=Node,Webhook --authorization-webhook-config-file=/k \
            --authorization-webhook-cache-authorized-ttl=0s";
        let Some(AuthorizationSource::Flags(text)) = source(flags).unwrap() else {
            panic!("expected a generated configuration");
        };
        let config: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(
            config["authorizers"][0],
            json!({"type": "Node", "name": "node"})
        );
        let webhook = &config["authorizers"][1]["webhook"];
        assert_eq!(webhook["cacheAuthorizedRequests"], false);
        assert_eq!(webhook["cacheUnauthorizedRequests"], true);
    }

    #[test]
    fn inconsistent_flags_are_rejected() {
        for flags in [
            "--authorization-mode=Webhook",
            "--authorization-mode=ABAC",
            "--authorization-webhook-config-file=/k",
            "--authorization-config=/a --authorization-mode=RBAC",
        ] {
            assert!(source(flags).is_err(), "{flags}");
        }
    }
}
