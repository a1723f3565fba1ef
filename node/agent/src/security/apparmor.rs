//! AppArmor: selects a container's profile, and loads the runtime default profile when a container first needs it.

use crate::host::machine;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::io;
use std::path::Path;
use std::sync::Once;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::Mutex;
use trireme_node_lifecycle::lsm::{self, Profile};

/// Name of the default profile, as declared in `apparmor.profile`.
const DEFAULT_PROFILE_NAME: &str = "trireme-default";
const PROFILE: &str = include_str!("apparmor.profile");
const PARSER: &str = "apparmor_parser";
/// The kernel's list of loaded profiles, one `name (mode)` per line.
const PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// Timeout for loading the profile, which normally takes less than a second.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason that a container's AppArmor profile is unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AppArmorError {
    #[error("AppArmor profile {0:?} is not loaded on this node; load it with {PARSER}")]
    NotLoaded(String),
    #[error(
        "failed to load the default AppArmor profile with {PARSER} (from the apparmor package): {0}"
    )]
    LoadDefault(io::Error),
}

impl AppArmorError {
    /// Returns true if a retry cannot help, because the parser is missing or has rejected the default profile.
    fn is_unsupported(&self) -> bool {
        matches!(self, AppArmorError::LoadDefault(cause)
            if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::Unsupported))
    }
}

/// Returns the name of the container's AppArmor profile, if any. `data` is the node's data directory.
pub(crate) async fn profile(
    pod: &Pod,
    container: &Container,
    data: &Path,
) -> Result<Option<String>, AppArmorError> {
    let context = container.security_context.as_ref();
    let is_privileged = context.is_some_and(|context| context.privileged == Some(true));
    match lsm::app_armor(pod, container) {
        Profile::Named(name) if is_missing(&name) => Err(AppArmorError::NotLoaded(name)),
        Profile::Named(name) => Ok(Some(name)),
        Profile::Default if !is_privileged => default_profile(data).await.map(Some),
        Profile::Unspecified if !is_privileged && machine::security_modules().app_armor => {
            unconfined_if_unsupported(default_profile(data).await)
        }
        _ => Ok(None),
    }
}

/// On a host without usable AppArmor tools, a pod that requests no profile still runs, as it does with containerd.
/// A temporary failure, such as a timeout, must not remove the confinement.
fn unconfined_if_unsupported(
    loaded: Result<String, AppArmorError>,
) -> Result<Option<String>, AppArmorError> {
    static WARNED: Once = Once::new();
    match loaded {
        Err(cause) if cause.is_unsupported() => {
            WARNED.call_once(|| {
                tracing::warn!(
                    cause = cause.to_string(),
                    "containers without an explicit AppArmor profile will run unconfined"
                )
            });
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Loads the default profile into the kernel if necessary, and returns the profile's name. Each agent process loads the
/// profile once even if the kernel already has it, because an earlier Trireme release may have loaded a different
/// version. The profile is loaded again if it has been removed from the kernel.
async fn default_profile(data: &Path) -> Result<String, AppArmorError> {
    static LOADED: Mutex<bool> = Mutex::const_new(false);
    let mut loaded = LOADED.lock().await;
    if !*loaded || is_missing(DEFAULT_PROFILE_NAME) {
        load(Command::new(PARSER), data)
            .await
            .map_err(AppArmorError::LoadDefault)?;
        *loaded = true;
    }
    Ok(DEFAULT_PROFILE_NAME.to_owned())
}

/// Returns true if the AppArmor profile is definitely not loaded. Returns false if that cannot be checked, which
/// happens in two cases: the kernel's list of profiles is unreadable, or the profile is namespaced or stacked. If such
/// a profile is in fact missing, the container fails to start later.
fn is_missing(name: &str) -> bool {
    let is_plain = !name.starts_with(':') && !name.contains("//&");
    is_plain && std::fs::read_to_string(PROFILES).is_ok_and(|list| !is_listed(&list, name))
}

fn is_listed(list: &str, name: &str) -> bool {
    let mut lines = list.lines().filter_map(|line| line.rsplit_once(" ("));
    lines.any(|(listed, _)| listed == name)
}

async fn load(mut parser: Command, data: &Path) -> io::Result<()> {
    let file = data.join("apparmor.profile");
    std::fs::write(&file, PROFILE)?;
    parser
        .args(["--replace", "--skip-cache"])
        .arg(file)
        .kill_on_drop(true);
    let output = tokio::time::timeout(LOAD_TIMEOUT, parser.output()).await??;
    match output.status.code() {
        Some(0) => Ok(()),
        None => Err(io::Error::other(output.status.to_string())),
        Some(_) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            String::from_utf8_lossy(&output.stderr).trim(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_full_profile_name() {
        let list = "web-2 (enforce)\n/usr/bin/a (b) (complain)\n";
        assert!(is_listed(list, "web-2") && is_listed(list, "/usr/bin/a (b)"));
        assert!(!is_listed(list, "web"));
    }

    #[test]
    fn temporary_failures_do_not_remove_confinement() {
        let after = |kind: io::ErrorKind| {
            unconfined_if_unsupported(Err(AppArmorError::LoadDefault(kind.into())))
        };
        assert!(after(io::ErrorKind::TimedOut).is_err());
        assert!(after(io::ErrorKind::StorageFull).is_err());
        assert_eq!(after(io::ErrorKind::NotFound).unwrap(), None);
    }

    #[tokio::test]
    async fn passes_profile_to_parser_and_reports_errors() {
        let data = tempfile::tempdir().unwrap();
        let parser = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script, PARSER]);
            command
        };
        let reads = parser(&format!(
            "grep -q '^profile {DEFAULT_PROFILE_NAME} ' \"$3\""
        ));
        load(reads, data.path()).await.unwrap();
        let failure = load(parser("echo no interface >&2; exit 1"), data.path()).await;
        assert_eq!(failure.unwrap_err().to_string(), "no interface");
    }
}
