//! iSCSI sessions, which open-iscsi's `iscsiadm` opens and sysfs describes.
//!
//! A node has one session with a target for each initiator name. The host or a CSI driver may have opened it, so the agent ends
//! only a session that has a record with [`PORTAL_GROUP_TAG`]. It creates an open-iscsi interface only for another initiator name,
//! because every later discovery on the host uses that interface too.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;
use trireme_model::volumes::digest;

const SESSIONS: &str = "/sys/class/iscsi_session";
/// Longer than one login attempt of open-iscsi, which takes 15 s by default.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const DEVICE_TIMEOUT: Duration = Duration::from_secs(10);
const DEVICE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The exit code of `iscsiadm` if no record matches.
const NO_RECORDS: i32 = 21;
/// Distinguishes the agent's records from the host's. A login ignores it, because the target reports its own tag.
const PORTAL_GROUP_TAG: &str = "65084";
const INTERFACE_PREFIX: &str = "trireme-";
/// The settings of a target's record. The agent logs in again after a reboot, retries, and scans only the LUNs that pods use.
const TARGET_SETTINGS: [(&str, &str); 4] = [
    ("node.startup", "manual"),
    ("node.conn[0].startup", "manual"),
    ("node.session.initial_login_retry_max", "1"),
    ("node.session.scan", "manual"),
];

/// Serializes changes to open-iscsi's records, because `iscsiadm` fails if a record disappears while it lists them.
static RECORDS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("iscsiadm is not installed on this node; install open-iscsi or iscsi-initiator-utils")]
    NotInstalled,
    #[error("iscsiadm did not finish within {} s", COMMAND_TIMEOUT.as_secs())]
    Timeout,
    #[error("{stderr}")]
    Command { code: Option<i32>, stderr: String },
    #[error("{0:?} is not a valid iSCSI name, portal or interface")]
    InvalidName(String),
    #[error("failed to log in to {iqn} at {}", failures.join("; at "))]
    Login { iqn: String, failures: Vec<String> },
    #[error(
        "the host has a record for this target without a portal group tag, which open-iscsi would delete; replace it through discovery"
    )]
    UntaggedRecord,
    #[error("the kernel does not list the session after the login")]
    NotListed,
    #[error("the target has no LUN {0}, or does not offer it to this node")]
    NoSuchLun(i32),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An iSCSI target, and how the node connects to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub iqn: String,
    /// The addresses to try, in order, each with its port.
    pub portals: Vec<String>,
    /// The open-iscsi interface of a new session.
    pub interface: String,
    pub initiator: Option<String>,
}

/// A session that is logged in. The path is its directory in sysfs.
pub(super) struct Session(PathBuf);

impl Target {
    pub fn shares_session_with(&self, other: &Target) -> bool {
        let has_common_portal = self
            .portals
            .iter()
            .any(|portal| other.portals.contains(portal));
        self.iqn == other.iqn && self.initiator == other.initiator && has_common_portal
    }

    /// Returns the name of the interface that carries the volume's initiator name, if it has one.
    fn own_interface(&self) -> Option<String> {
        let identity = digest(&format!("{} {}", self.iqn, self.initiator.as_ref()?));
        Some(format!("{INTERFACE_PREFIX}{}", &identity[..16]))
    }

    fn session_interface(&self) -> String {
        self.own_interface().unwrap_or(self.interface.clone())
    }

    pub(super) fn session(&self) -> Option<Session> {
        let own_interface = self.own_interface();
        let mut sessions = children(Path::new(SESSIONS)).map(Session);
        sessions.find(|session| {
            let interface = Some(session.attribute("ifacename"))
                .filter(|name| name.starts_with(INTERFACE_PREFIX));
            session.attribute("targetname") == self.iqn
                && interface == own_interface
                && self.portals.contains(&session.portal())
        })
    }

    /// Logs in at the first portal that accepts the node. `credentials` are settings of the target's record.
    pub(super) async fn log_in(
        &self,
        credentials: &BTreeMap<String, String>,
    ) -> Result<Session, SessionError> {
        self.check_names()?;
        let mut failures = Vec::new();
        for portal in &self.portals {
            match self.log_in_at(portal, credentials).await {
                Ok(()) => return self.session().ok_or(SessionError::NotListed),
                Err(error) => failures.push(format!("{portal}: {error}")),
            }
        }
        Err(SessionError::Login {
            iqn: self.iqn.clone(),
            failures,
        })
    }

    /// Rejects names that open-iscsi would take for paths, because it stores its records in files of these names.
    fn check_names(&self) -> Result<(), SessionError> {
        let mut names = self.portals.iter().chain([&self.iqn, &self.interface]);
        match names.find(|name| name.contains('/')) {
            Some(name) => Err(SessionError::InvalidName(name.clone())),
            None => Ok(()),
        }
    }

    async fn log_in_at(
        &self,
        portal: &str,
        credentials: &BTreeMap<String, String>,
    ) -> Result<(), SessionError> {
        let tagged = format!("{portal},{PORTAL_GROUP_TAG}");
        let interface = self.session_interface();
        let record = [
            "-m", "node", "-T", &self.iqn, "-p", &tagged, "-I", &interface,
        ];
        let credentials = credentials
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));

        let editing = RECORDS.lock().await;
        // Creating a record would delete one of the host that has no portal group tag.
        if self
            .record_tags(portal)
            .await?
            .iter()
            .any(|tag| tag.parse::<u16>().is_err())
        {
            return Err(SessionError::UntaggedRecord);
        }
        self.create_interface().await?;
        create_record(&record, TARGET_SETTINGS.into_iter().chain(credentials)).await?;
        drop(editing);

        iscsiadm(&[&record[..], &["--login"]].concat()).await?;
        Ok(())
    }

    /// Copies the volume's interface with its initiator name, if it has one.
    async fn create_interface(&self) -> Result<(), SessionError> {
        let (Some(name), Some(initiator)) = (self.own_interface(), &self.initiator) else {
            return Ok(());
        };
        let original = iscsiadm(&["-m", "iface", "-I", &self.interface, "-o", "show"]).await?;
        let mut settings: BTreeMap<&str, &str> = original
            .lines()
            .filter_map(|line| line.split_once(" = "))
            .filter(|(key, value)| *key != "iface.iscsi_ifacename" && *value != "<empty>")
            .collect();
        settings.insert("iface.initiatorname", initiator);
        create_record(&["-m", "iface", "-I", &name], settings).await
    }

    /// Returns the portal group tags of the target's records for a portal.
    async fn record_tags(&self, portal: &str) -> Result<Vec<String>, SessionError> {
        let records = match iscsiadm(&["-m", "node"]).await {
            Err(SessionError::Command { code, .. }) if code == Some(NO_RECORDS) => String::new(),
            result => result?,
        };
        let prefix = format!("{portal},");
        let suffix = format!(" {}", self.iqn);
        let tags = records
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix)?.strip_suffix(&suffix));
        Ok(tags.map(str::to_owned).collect())
    }

    /// Returns true if the agent has a record for a portal. Hold [`RECORDS`] during the call.
    async fn has_own_record(&self, portal: &str) -> Result<bool, SessionError> {
        let tags = self.record_tags(portal).await?;
        Ok(tags.iter().any(|tag| tag == PORTAL_GROUP_TAG))
    }

    /// Returns the session if the agent has opened it.
    pub(super) async fn own_session(&self) -> Result<Option<Session>, SessionError> {
        let Some(session) = self.session() else {
            return Ok(None);
        };
        let _reading = RECORDS.lock().await;
        Ok(self
            .has_own_record(&session.portal())
            .await?
            .then_some(session))
    }

    /// Ends the agent's session and removes its records, unless the session still has a disk.
    pub(super) async fn log_out(&self) -> Result<(), SessionError> {
        if let Some(session) = self.own_session().await? {
            if session
                .scsi_devices()
                .any(|device| device.join("block").exists())
            {
                return Ok(());
            }
            iscsiadm(&[
                "-m",
                "session",
                "-r",
                &session.0.to_string_lossy(),
                "--logout",
            ])
            .await?;
        }

        // A leftover record is never used at boot, and the next login replaces it.
        if let Err(error) = self.remove_records().await {
            tracing::warn!(%error, iqn = self.iqn, "failed to remove the records of an iSCSI session");
        }
        Ok(())
    }

    async fn remove_records(&self) -> Result<(), SessionError> {
        let _editing = RECORDS.lock().await;
        let interface = self.session_interface();
        for portal in &self.portals {
            if self.has_own_record(portal).await? {
                let tagged = format!("{portal},{PORTAL_GROUP_TAG}");
                iscsiadm(&[
                    "-m", "node", "-T", &self.iqn, "-p", &tagged, "-I", &interface, "-o", "delete",
                ])
                .await?;
            }
        }
        if self.initiator.is_some() {
            iscsiadm(&["-m", "iface", "-I", &interface, "-o", "delete"]).await?;
        }
        Ok(())
    }
}

impl Session {
    fn attribute(&self, name: &str) -> String {
        read_trimmed(&self.0.join(name))
    }

    /// Returns the portal of the login, as `HOST:PORT`.
    fn portal(&self) -> String {
        let name = file_name(&self.0).replace("session", "connection") + ":0";
        let connection = Path::new("/sys/class/iscsi_connection").join(name);
        let host = read_trimmed(&connection.join("persistent_address"));
        let port = read_trimmed(&connection.join("persistent_port"));
        match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        }
    }

    fn scsi_devices(&self) -> impl Iterator<Item = PathBuf> {
        children(&self.0.join("device"))
            .filter(|path| file_name(path).starts_with("target"))
            .flat_map(|target| children(&target))
    }

    /// Returns the sysfs directory of a LUN's SCSI device, such as `device/target2:0:0/2:0:0:LUN`.
    fn scsi_device(&self, lun: i32) -> Option<PathBuf> {
        let suffix = format!(":{lun}");
        self.scsi_devices()
            .find(|path| file_name(path).ends_with(&suffix))
    }

    /// Returns the block device of a LUN, if it has been scanned.
    pub fn device(&self, lun: i32) -> Option<PathBuf> {
        let block = children(&self.scsi_device(lun)?.join("block")).next()?;
        Some(Path::new("/dev").join(file_name(&block))).filter(|path| path.exists())
    }

    /// Asks the target for a LUN, and returns its block device.
    pub async fn scan(&self, lun: i32) -> Result<PathBuf, SessionError> {
        if let Some(device) = self.device(lun) {
            return Ok(device);
        }

        // The session's device is `hostN/sessionM`.
        let device = self.0.join("device").canonicalize()?;
        let host = device.parent().map(file_name).unwrap_or_default();
        let scan = Path::new("/sys/class/scsi_host").join(host).join("scan");
        tokio::fs::write(scan, format!("0 0 {lun}")).await?;

        let start = Instant::now();
        while start.elapsed() < DEVICE_TIMEOUT {
            if let Some(device) = self.device(lun) {
                return Ok(device);
            }
            tokio::time::sleep(DEVICE_POLL_INTERVAL).await;
        }
        Err(SessionError::NoSuchLun(lun))
    }

    /// Removes the block device of a LUN. Its cache would be stale after another node has written to the LUN.
    pub async fn remove_device(&self, lun: i32) -> io::Result<()> {
        match self.scsi_device(lun) {
            Some(device) => tokio::fs::write(device.join("delete"), "1").await,
            None => Ok(()),
        }
    }
}

fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn read_trimmed(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.trim().to_owned()
}

/// Creates the record that the arguments `record` select, or replaces it.
async fn create_record<'a>(
    record: &[&'a str],
    settings: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<(), SessionError> {
    iscsiadm(&[record, &["-o", "new"]].concat()).await?;

    let mut update = [record, &["-o", "update"]].concat();
    for (key, value) in settings {
        update.extend(["-n", key, "-v", value]);
    }
    iscsiadm(&update).await?;
    Ok(())
}

/// Runs `iscsiadm`, and returns its output. Errors do not quote the arguments, which can contain passwords.
async fn iscsiadm(arguments: &[&str]) -> Result<String, SessionError> {
    let mut command = Command::new("iscsiadm");
    command.args(arguments);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Err(SessionError::NotInstalled);
        }
        Ok(output) => output?,
        Err(_) => return Err(SessionError::Timeout),
    };

    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(SessionError::Command {
        code: output.status.code(),
        stderr: stderr.trim().replace('\n', "; "),
    })
}
