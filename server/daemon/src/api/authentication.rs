//! Loads the `--authentication-config` file, which lists trusted OIDC issuers, and reloads it when it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use trireme_api::Api;

/// Interval between checks of the file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("failed to read --authentication-config {}", file.display()))
}

/// Loads the file at startup and returns its contents. An invalid file prevents the server from starting.
pub(crate) fn load(api: &Api, file: &Path) -> Result<String> {
    let text = read(file)?;
    if let Err(errors) = api.set_authentication_config(&text) {
        let file = file.display();
        bail!("invalid --authentication-config {file}: {errors}");
    }
    Ok(text)
}

/// Reloads the file until shutdown. If it is invalid or missing, the previous configuration stays in effect.
pub(crate) async fn reload_on_change(
    api: Arc<Api>,
    file: PathBuf,
    mut loaded: String,
    shutdown: CancellationToken,
) {
    let mut is_missing = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(RELOAD_INTERVAL) => {}
            () = shutdown.cancelled() => return,
        }
        let text = match read(&file) {
            Ok(text) => text,
            Err(error) => {
                if !std::mem::replace(&mut is_missing, true) {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "failed to reload the authentication configuration; keeping the previous one"
                    );
                }
                continue;
            }
        };
        is_missing = false;
        if text == loaded {
            continue;
        }

        match api.set_authentication_config(&text) {
            Ok(()) => {
                tracing::info!(file = %file.display(), "reloaded the authentication configuration")
            }
            Err(errors) => tracing::error!(
                file = %file.display(),
                errors = errors.to_string(),
                "the authentication configuration is invalid; keeping the previous one"
            ),
        }
        loaded = text;
    }
}
