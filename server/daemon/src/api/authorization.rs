//! Applies the authorization configuration at startup, and reloads the `--authorization-config` file when it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use trireme_api::Api;

/// Interval between checks of the file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The origin of a server's AuthorizationConfiguration.
#[derive(Clone, Debug)]
pub enum AuthorizationSource {
    /// The path of a file, which is reloaded when it changes.
    File(PathBuf),
    /// The configuration that is equivalent to `--authorization-mode` and the related flags.
    Flags(String),
}

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("failed to read --authorization-config {}", file.display()))
}

fn apply(api: &Api, file: &Path, text: &str) -> Result<()> {
    api.set_authorization_config(text)
        .with_context(|| format!("invalid --authorization-config {}", file.display()))
}

/// Applies the configuration, and returns the task that reloads it if it is a file. An invalid configuration prevents
/// the server from starting.
pub(crate) fn load(
    api: &Arc<Api>,
    source: AuthorizationSource,
) -> Result<Option<impl Future<Output = ()> + use<>>> {
    match source {
        AuthorizationSource::Flags(text) => {
            api.set_authorization_config(&text)
                .context("invalid --authorization-mode or --authorization-webhook-* flags")?;
            Ok(None)
        }
        AuthorizationSource::File(file) => {
            let text = read(&file)?;
            apply(api, &file, &text)?;
            Ok(Some(reload_on_change(api.clone(), file, text)))
        }
    }
}

/// Reloads the file. If it is invalid or missing, the previous configuration stays in effect.
async fn reload_on_change(api: Arc<Api>, file: PathBuf, mut applied: String) {
    let mut last_error = None;
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let result = match read(&file) {
            Ok(text) if text == applied && last_error.is_none() => continue,
            // A rejected file is tried again, because the cause may be in a kubeconfig that it refers to.
            Ok(text) => apply(&api, &file, &text).map(|()| applied = text),
            Err(error) => Err(error),
        };

        match result.map_err(|error| format!("{error:#}")) {
            Ok(()) => {
                last_error = None;
                api.record_authorization_reload(true);
                tracing::info!(file = %file.display(), "reloaded the authorization configuration");
            }
            Err(error) if last_error.as_ref() == Some(&error) => {}
            Err(error) => {
                api.record_authorization_reload(false);
                tracing::error!(
                    error,
                    "failed to reload the authorization configuration; keeping the previous one"
                );
                last_error = Some(error);
            }
        }
    }
}
