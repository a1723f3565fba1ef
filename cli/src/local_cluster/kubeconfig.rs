//! The kubeconfig of `trireme up`: a copy of a server's kubeconfig that points to the local load balancer.
//!
//! Users point `KUBECONFIG` at this file, so kubectl adds clusters and contexts to it. Updates preserve those
//! additions.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

/// Returns the address of the local load balancer.
pub fn address(api_port: u16) -> String {
    format!("127.0.0.1:{api_port}")
}

fn url(api_port: u16) -> String {
    format!("https://{}", address(api_port))
}

/// Refreshes the credentials in `file`. If `file` does not describe this cluster, creates it from the server's
/// kubeconfig `source` instead.
pub fn ensure(file: &Path, source: &Path, api_port: u16) -> Result<()> {
    let existing = read(file).unwrap_or_default();
    let mut clusters = existing["clusters"].as_array().into_iter().flatten();
    if clusters.any(|entry| entry["cluster"]["server"] == url(api_port)) {
        return refresh(file, source, api_port);
    }
    let mut document = read(source)?;
    let server = document.pointer_mut("/clusters/0/cluster/server");
    *server.with_context(|| format!("kubeconfig {} has no server address", source.display()))? =
        url(api_port).into();
    write(file, &document)
}

/// Copies the CA and the administrator's certificate, which the servers renew, from `source` into `file`. Nothing else
/// in `file` is changed. If `file` is missing, it is created.
pub fn refresh(file: &Path, source: &Path, api_port: u16) -> Result<()> {
    if !file.exists() {
        return ensure(file, source, api_port);
    }
    // If the kubeconfig cannot be parsed, skip the refresh. The command reports the error later, when it loads the
    // kubeconfig to connect.
    let Ok(before) = read(file) else {
        return Ok(());
    };

    let mut document = before.clone();
    let source = read(source)?;
    let cluster = &source["clusters"][0];
    let user = &source["users"][0];
    let Some(fields) = entry_fields(&mut document, "cluster", &cluster["name"]) else {
        return Ok(());
    };

    // If the server URL differs, the entry describes another cluster, so leave it unchanged. This happens when the user
    // imports the kubeconfig of another Trireme cluster, because kubectl replaces entries that have the same name.
    if fields["server"] != url(api_port) {
        return Ok(());
    }

    update(fields, &cluster["cluster"], "certificate-authority-data");
    if let Some(fields) = entry_fields(&mut document, "user", &user["name"]) {
        update(fields, &user["user"], "client-certificate-data");
        update(fields, &user["user"], "client-key-data");
    }

    match document == before {
        true => Ok(()),
        false => write(file, &document),
    }
}

/// Returns the fields of the kubeconfig's cluster or user entry named `name`.
fn entry_fields<'a>(document: &'a mut Value, kind: &str, name: &Value) -> Option<&'a mut Value> {
    let entries = document.get_mut(format!("{kind}s"))?.as_array_mut()?;
    let entry = entries.iter_mut().find(|entry| entry["name"] == *name)?;
    entry.get_mut(kind)
}

fn update(fields: &mut Value, source: &Value, field: &str) {
    if let Some(value) = fields.get_mut(field) {
        *value = source[field].clone();
    }
}

fn read(path: &Path) -> Result<Value> {
    let parse = || -> Result<Value> {
        let text = std::fs::read_to_string(path)?;
        Ok(trireme_yaml::from_str(&text)?)
    };
    parse().with_context(|| format!("failed to read {}", path.display()))
}

fn write(file: &Path, document: &Value) -> Result<()> {
    trireme_atomic_file::replace(
        file,
        trireme_yaml::manifest::to_string(document)?.as_bytes(),
    )
    .with_context(|| format!("failed to write {}", file.display()))?;
    chown_to_sudo_user(file)
}

/// Makes the user who called `sudo` the owner of the kubeconfig, so that kubectl needs no `sudo`.
pub fn chown_to_sudo_user(kubeconfig: &Path) -> Result<()> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let Some((user, group)) = number("SUDO_UID").zip(number("SUDO_GID")) else {
        return Ok(());
    };
    std::os::unix::fs::chown(kubeconfig, Some(user), Some(group)).with_context(|| {
        format!(
            "failed to change the owner of {} to user {user}",
            kubeconfig.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_identity::Credential;

    use super::*;

    #[test]
    fn refresh_keeps_entries_added_by_the_user() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a");
        let source = directory.path().join("b");
        let issue = |pem: &str| {
            let credential = Credential {
                certificate_pem: pem.to_owned(),
                key_pem: pem.to_owned(),
            };
            let text = trireme_daemon::kubeconfig("10.0.0.1:6443", pem, &credential);
            std::fs::write(&source, text).unwrap();
            read(&source).unwrap()
        };
        issue("old");
        ensure(&file, &source, 7).unwrap();
        let mut edited = read(&file).unwrap();
        let other = json!({"name": "other", "cluster": {"certificate-authority-data": "x"}});
        edited["clusters"].as_array_mut().unwrap().insert(0, other);
        edited["current-context"] = "other".into();
        write(&file, &edited).unwrap();

        let renewed = issue("new");
        ensure(&file, &source, 7).unwrap();
        edited["users"] = renewed["users"].clone();
        edited["clusters"][1] = renewed["clusters"][0].clone();
        edited["clusters"][1]["cluster"]["server"] = "https://127.0.0.1:7".into();
        assert_eq!(read(&file).unwrap(), edited);

        // A different API port means a different cluster. Refreshing that cluster's credentials must not change the
        // entries in this kubeconfig.
        issue("newer");
        refresh(&file, &source, 8).unwrap();
        assert_eq!(read(&file).unwrap(), edited);
    }
}
