//! The audit log's options, named as kube-apiserver's.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde::{Deserialize, Serialize};
use trireme_server::{AuditOptions, Rotation};

#[derive(Args, Clone, Debug, Serialize, Deserialize)]
pub struct Audit {
    /// Note in this file who asks a server for what, and whether he may; `-` is standard output
    #[arg(long)]
    audit_log_path: Option<PathBuf>,
    /// Which requests are noted, and how much of them: a Policy of audit.k8s.io/v1, read again when it changes [default: who
    /// did what, without contents]
    #[arg(long, requires = "audit_log_path")]
    audit_policy_file: Option<PathBuf>,
    /// Days that files are kept which were put aside; 0 is no limit
    #[arg(long, default_value_t = 366)]
    audit_log_maxage: u32,
    /// How many of them are kept; 0 is no limit
    #[arg(long, default_value_t = 100)]
    audit_log_maxbackup: usize,
    /// Megabytes after which a file is put aside; 0 is never
    #[arg(long, default_value_t = 100)]
    audit_log_maxsize: u64,
}

impl Audit {
    /// `None` where nothing is to be noted.
    pub fn read(self) -> Option<AuditOptions> {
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

    /// These for servers that run elsewhere than where they were given; `None` where nothing is to be noted.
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

    /// The words that give them to the server of that name. Servers of one machine each have a file.
    pub fn arguments(&self, server: &str) -> Vec<String> {
        let mut arguments = Vec::new();
        let mut add = |option: &str, value: String| arguments.extend([option.to_owned(), value]);
        if let Some(log) = &self.audit_log_path {
            let own = match log.file_name() {
                Some(name) if log.as_os_str() != "-" => {
                    log.with_file_name(format!("{server}-{}", name.to_string_lossy()))
                }
                _ => log.clone(),
            };
            add("--audit-log-path", own.display().to_string());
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
