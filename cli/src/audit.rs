//! Audit logging flags, with the same names as in kube-apiserver.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde::{Deserialize, Serialize};
use trireme_daemon::{AuditOptions, Rotation};

#[derive(Args, Clone, Debug, Serialize, Deserialize)]
pub struct Audit {
    /// File to write the API audit log to; `-` means standard output
    #[arg(long)]
    audit_log_path: Option<PathBuf>,
    /// Path to an audit policy (audit.k8s.io/v1 Policy). Reloaded when it changes [default: log request metadata
    /// without bodies]
    #[arg(long, requires = "audit_log_path")]
    audit_policy_file: Option<PathBuf>,
    /// Maximum number of days to keep rotated audit log files; 0 means no limit
    #[arg(long, default_value_t = 366)]
    audit_log_maxage: u32,
    /// Maximum number of rotated audit log files to keep; 0 means no limit
    #[arg(long, default_value_t = 100)]
    audit_log_maxbackup: usize,
    /// Size in megabytes at which the audit log is rotated; 0 disables rotation
    #[arg(long, default_value_t = 100)]
    audit_log_maxsize: u64,
}

impl Audit {
    /// Returns the server's audit options, or `None` if auditing is disabled.
    pub fn into_options(self) -> Option<AuditOptions> {
        Some(AuditOptions {
            log: self.audit_log_path?,
            policy: self.audit_policy_file,
            rotation: Rotation {
                max_bytes: self.audit_log_maxsize.saturating_mul(1 << 20),
                max_files: self.audit_log_maxbackup,
                max_days: self.audit_log_maxage,
            },
        })
    }

    /// Returns these flags with absolute paths, so that they can be passed to servers that run in a different working
    /// directory. Returns `None` if auditing is disabled.
    pub fn absolute(&self) -> Result<Option<Audit>> {
        let Some(log) = &self.audit_log_path else {
            return Ok(None);
        };
        let absolute = |path: &Path| match path.as_os_str() == "-" {
            true => Ok(path.to_owned()),
            false => std::path::absolute(path),
        };
        let policy = self.audit_policy_file.as_deref().map(absolute);
        Ok(Some(Audit {
            audit_log_path: Some(absolute(log)?),
            audit_policy_file: policy.transpose()?,
            ..self.clone()
        }))
    }

    /// Returns the audit logging flags to pass to the server named `server`. The log file name is prefixed with that
    /// name, so that each server on a machine gets its own file.
    pub fn arguments(&self, server: &str) -> Vec<String> {
        let mut arguments = Vec::new();
        let mut add = |option: &str, value: String| arguments.extend([option.to_owned(), value]);
        if let Some(log) = &self.audit_log_path {
            let server_log = match log.file_name() {
                Some(name) if log.as_os_str() != "-" => {
                    log.with_file_name(format!("{server}-{}", name.to_string_lossy()))
                }
                _ => log.clone(),
            };
            add("--audit-log-path", server_log.display().to_string());
        }
        if let Some(policy) = &self.audit_policy_file {
            add("--audit-policy-file", policy.display().to_string());
        }
        add("--audit-log-maxage", self.audit_log_maxage.to_string());
        add(
            "--audit-log-maxbackup",
            self.audit_log_maxbackup.to_string(),
        );
        add("--audit-log-maxsize", self.audit_log_maxsize.to_string());
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_has_its_own_log_file() {
        let options = |log: &str| Audit {
            audit_log_path: Some(log.into()),
            audit_policy_file: None,
            audit_log_maxage: 1,
            audit_log_maxbackup: 2,
            audit_log_maxsize: 3,
        };
        let arguments = options("/var/log/audit.log").arguments("s1").join(" ");
        assert_eq!(
            arguments,
            "--audit-log-path /var/log/s1-audit.log --audit-log-maxage 1 --audit-log-maxbackup 2 --audit-log-maxsize 3"
        );
        assert_eq!(options("-").arguments("s1")[1], "-");
    }
}
