//! The keys of k3s's `config.yaml` that Trireme does not have, with what replaces them.

/// The keys that only have another name.
const RENAMED: [(&str, &str); 26] = [
    ("advertise-address", "address"),
    ("cluster-init", "bootstrap"),
    ("data-dir", "data"),
    ("etcd-s3", "s3-bucket"),
    ("etcd-s3-access-key", "s3-access-key"),
    ("etcd-s3-bucket", "s3-bucket"),
    ("etcd-s3-bucket-lookup-type", "s3-addressing"),
    ("etcd-s3-endpoint", "s3-endpoint"),
    ("etcd-s3-endpoint-ca", "s3-ca-file"),
    ("etcd-s3-folder", "s3-folder"),
    ("etcd-s3-region", "s3-region"),
    ("etcd-s3-secret-key", "s3-secret-key"),
    ("etcd-s3-session-token", "s3-session-token"),
    ("etcd-snapshot-dir", "backup-directory"),
    ("etcd-snapshot-retention", "backup-keep"),
    ("etcd-snapshot-schedule-cron", "backup-minutes"),
    ("flannel-backend", "pod-network"),
    ("flannel-iface", "address"),
    ("https-listen-port", "api-port"),
    ("kube-reserved", "system-reserved"),
    ("node-external-ip", "tls-san"),
    ("node-ip", "address"),
    ("node-label", "label"),
    ("node-name", "name"),
    ("node-taint", "taint"),
    ("private-registry", "registries"),
];

/// Returns what to do about a key of k3s, or `None` if it is not one of the common ones.
pub fn advice_for(key: &str) -> Option<String> {
    if let Some((_, replacement)) = RENAMED.iter().find(|(old, _)| *old == key) {
        return Some(format!("use {replacement:?}"));
    }
    let advice = match key {
        "agent-token" | "agent-token-file" => {
            "remove it, and create tokens for nodes with `trireme token create`"
        }
        "bind-address" => "remove it, because the API listens on all addresses",
        "datastore-endpoint" => {
            "remove it, because the servers store the cluster's state themselves"
        }
        "disable-agent" => {
            "remove it, because a server runs no pods unless `trireme node` runs on its machine too"
        }
        "disable-cloud-controller" | "disable-helm-controller" => {
            "remove it, because Trireme has no such controller"
        }
        "secrets-encryption" => "remove it, and see `trireme secrets --help`",
        "selinux" => "remove it, because SELinux is used wherever the host enables it",
        "write-kubeconfig" | "write-kubeconfig-group" | "write-kubeconfig-mode" => {
            "remove it, and copy the file `kubeconfig` from the server's data directory"
        }
        _ => return None,
    };
    Some(advice.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_replacement_is_a_key() {
        let program = crate::command();
        let is_key = |key| {
            let mut roles = ["server", "node"]
                .into_iter()
                .filter_map(|name| program.find_subcommand(name));
            roles.any(|command| crate::config_file::find_flag(command, key).is_some())
        };
        for (old, replacement) in RENAMED {
            assert!(!is_key(old) && is_key(replacement), "{old}");
        }
    }
}
