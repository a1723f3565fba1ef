//! Applies the authorization configuration at startup, and reloads the `--authorization-config` file when it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio_util::sync::CancellationToken;
use trireme_api::Api;

use crate::options::AuthorizationSource;

/// Interval between checks of the file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("failed to read --authorization-config {}", file.display()))
}

fn apply(api: &Api, file: &Path, text: &str) -> Result<()> {
    api.set_authorization_config(text)
        .with_context(|| format!("invalid --authorization-config {}", file.display()))
}

/// Applies the configuration, and reloads a file until shutdown. An invalid configuration prevents the server from
/// starting.
pub(crate) fn start(
    api: &Arc<Api>,
    source: AuthorizationSource,
    shutdown: CancellationToken,
) -> Result<()> {
    match source {
        AuthorizationSource::Flags(text) => api
            .set_authorization_config(&text)
            .context("invalid --authorization-mode or --authorization-webhook-* flags"),
        AuthorizationSource::File(file) => {
            let text = read(&file)?;
            apply(api, &file, &text)?;
            let reloading = reload_on_change(api.clone(), file, text);
            tokio::spawn(shutdown.run_until_cancelled_owned(reloading));
            Ok(())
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
