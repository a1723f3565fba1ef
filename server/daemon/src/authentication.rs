//! The file that says whom else this server believes about who users are, read again when it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use trireme_api::Api;

/// Between two looks at the file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("failed to read --authentication-config {}", file.display()))
}

/// Reads it for the first time. With one that has faults a server does not start.
pub(crate) fn load(api: &Api, file: &Path) -> Result<String> {
    let text = read(file)?;
    if let Err(errors) = api.set_authentication_config(&text) {
        let file = file.display();
        bail!("invalid --authentication-config {file}: {errors}");
    }
    Ok(text)
}

/// Believes what the file says until the server ends. Where it has faults or is gone, what it said before goes on.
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
