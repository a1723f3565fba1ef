//! The file that says whom else this server believes about who users are, read again when it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use trireme_api::Api;

/// Between two looks at the file.
const LOOK: Duration = Duration::from_secs(2);

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file)
        .with_context(|| format!("--authentication-config {}", file.display()))
}

/// Reads it for the first time. With one that has faults a server does not start.
pub(crate) fn begin(api: &Api, file: &Path) -> Result<String> {
    let text = read(file)?;
    if let Err(faults) = api.believe(&text) {
        let file = file.display();
        bail!("--authentication-config {file}: {faults}");
    }
    Ok(text)
}

/// Believes what the file says until the server ends. Where it has faults or is gone, what it said before goes on.
pub(crate) async fn follow(
    api: Arc<Api>,
    file: PathBuf,
    mut known: String,
    ended: CancellationToken,
) {
    let mut is_missing = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            () = ended.cancelled() => return,
        }
        let text = match read(&file) {
            Ok(text) => text,
            Err(error) => {
                if !std::mem::replace(&mut is_missing, true) {
                    tracing::error!(error = format!("{error:#}"), "what it said before goes on");
                }
                continue;
            }
        };
        is_missing = false;
        if text == known {
            continue;
        }
        match api.believe(&text) {
            Ok(()) => tracing::info!(file = %file.display(), "others are believed anew"),
            Err(faults) => tracing::error!(
                file = %file.display(),
                faults = faults.to_string(),
                "it has faults; what it said before goes on"
            ),
        }
        known = text;
    }
}
