//! The kubeconfig file format (`v1` `Config`). Unknown fields are ignored, as in kubectl.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use trireme_secret::redact_parse_error;

use super::{Kubeconfig, KubeconfigError};

/// Size limit for a kubeconfig and for each file that it refers to. A kubeconfig with 1,000 contexts and embedded RSA
/// keys is about 6 MiB.
const MAX_FILE_BYTES: u64 = 32 << 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Document {
    #[serde(rename = "apiVersion")]
    api_version: String,
    kind: String,
    current_context: String,
    clusters: Vec<Value>,
    users: Vec<Value>,
    contexts: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Context {
    pub cluster: String,
    pub user: String,
    pub namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Cluster {
    pub server: String,
    pub tls_server_name: String,
    #[serde(deserialize_with = "boolean")]
    pub insecure_skip_tls_verify: bool,
    pub certificate_authority: String,
    pub certificate_authority_data: String,
    pub proxy_url: String,
    /// This setting is only passed on to exec plugins. The client itself never requests compression.
    #[serde(deserialize_with = "boolean")]
    pub disable_compression: bool,
    pub extensions: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct User {
    pub client_certificate: String,
    pub client_certificate_data: String,
    pub client_key: String,
    pub client_key_data: String,
    pub token: String,
    #[serde(rename = "tokenFile")]
    pub token_file: String,
    #[serde(rename = "as")]
    pub as_user: String,
    pub as_uid: String,
    pub as_groups: Vec<String>,
    pub as_user_extra: BTreeMap<String, Vec<String>>,
    pub username: String,
    pub password: String,
    pub auth_provider: Option<Value>,
    pub exec: Option<Exec>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Exec {
    pub api_version: String,
    pub command: String,
    pub args: Vec<String>,
    pub env: Vec<Variable>,
    pub install_hint: String,
    #[serde(deserialize_with = "boolean")]
    pub provide_cluster_info: bool,
    pub interactive_mode: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Variable {
    pub name: String,
    pub value: String,
}

/// A named cluster, user or context, with the file that defines it.
#[derive(Default)]
pub(super) struct Entry<T> {
    /// Description of the entry and its file, for error messages.
    pub label: String,
    /// Absolute path of the file that defines the entry.
    pub file: PathBuf,
    pub value: T,
}

/// PEM data that a kubeconfig entry either embeds or refers to by file path.
pub(super) enum Pem {
    Embedded(String),
    File(PathBuf),
}

impl Pem {
    pub fn read(&self) -> io::Result<String> {
        match self {
            Pem::Embedded(text) => Ok(text.clone()),
            Pem::File(path) => read_referenced(path),
        }
    }
}

impl<T> Entry<T> {
    pub fn new(kind: &str, name: &str, file: &Path, value: T) -> Self {
        Entry {
            label: format!("{kind} {name:?} in kubeconfig {}", file.display()),
            file: file.to_owned(),
            value,
        }
    }

    /// Resolves a path relative to the directory of the file that defines this entry.
    pub fn resolve(&self, path: &str) -> PathBuf {
        self.file.parent().unwrap_or(Path::new("/")).join(path)
    }

    pub fn invalid(&self, cause: impl ToString) -> KubeconfigError {
        KubeconfigError::Invalid {
            entry: self.label.clone(),
            cause: cause.to_string(),
        }
    }

    pub fn unsupported(&self, setting: &'static str, alternative: &'static str) -> KubeconfigError {
        KubeconfigError::Unsupported {
            entry: self.label.clone(),
            setting,
            alternative,
        }
    }

    /// Returns PEM data that a kubeconfig can give either as a file path or inline, such as `client-key` and
    /// `client-key-data`. `path` and `data` (base64) are the values of the two fields. At most one may be set.
    pub fn pem(&self, field: &str, path: &str, data: &str) -> Result<Option<Pem>, KubeconfigError> {
        match (path, data) {
            ("", "") => Ok(None),
            (path, "") => Ok(Some(Pem::File(self.resolve(path)))),
            ("", data) => {
                let decoded = STANDARD.decode(data.replace(['\r', '\n'], "")).ok();
                let text = decoded.and_then(|bytes| decode_text(bytes).ok());
                let invalid = || self.invalid(format!("{field}-data is not base64-encoded PEM"));
                Ok(Some(Pem::Embedded(text.ok_or_else(invalid)?)))
            }
            _ => Err(self.invalid(format!(
                "{field} and {field}-data are both set; remove one of them"
            ))),
        }
    }
}

pub(super) fn load(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
    let unreadable = |cause| KubeconfigError::Read {
        path: path.to_owned(),
        cause,
    };
    let text = read_text(path).map_err(unreadable)?;
    let file = std::path::absolute(path).map_err(unreadable)?;
    from_text(&text, file).map_err(|cause| KubeconfigError::Parse {
        path: path.to_owned(),
        cause: cause.to_string(),
    })
}

fn from_text(text: &str, file: PathBuf) -> serde_json::Result<Kubeconfig> {
    let document: Document = parse(text)?;
    let version = document.api_version.as_str();
    let kind = document.kind.as_str();
    if !matches!((version, kind), ("" | "v1", "" | "Config")) {
        return Err(serde_json::Error::custom(format!(
            "expected apiVersion \"v1\" and kind \"Config\", found {version:?} and {kind:?}"
        )));
    }
    Ok(Kubeconfig {
        current_context: document.current_context,
        clusters: entries("cluster", document.clusters, &file)?,
        users: entries("user", document.users, &file)?,
        contexts: entries("context", document.contexts, &file)?,
        files: vec![file],
    })
}

/// Converts a kubeconfig's `clusters`, `users` or `contexts` list into a map by name. `kind` is the key that holds each
/// item's settings, such as `cluster`.
fn entries<T: DeserializeOwned + Default>(
    kind: &str,
    list: Vec<Value>,
    file: &Path,
) -> serde_json::Result<BTreeMap<String, Entry<T>>> {
    let mut entries = BTreeMap::new();
    for item in list {
        let name = Option::<String>::deserialize(&item["name"])?.unwrap_or_default();
        let invalid =
            |cause: String| serde_json::Error::custom(format!("{kind} {name:?}: {cause}"));
        let value = match &item[kind] {
            Value::Null => T::default(),
            fields @ Value::Object(_) => {
                T::deserialize(fields).map_err(|error| invalid(redact_parse_error(&error)))?
            }
            _ => return Err(invalid("expected a mapping".to_owned())),
        };
        let entry = Entry::new(kind, &name, file, value);
        if entries.insert(name.clone(), entry).is_some() {
            return Err(invalid("the name is defined twice".to_owned()));
        }
    }
    Ok(entries)
}

/// Parses a JSON object, or the first document of a YAML stream.
pub(super) fn parse<T: DeserializeOwned + Default>(text: &str) -> serde_json::Result<T> {
    let mut value = match serde_json::from_str(text) {
        Ok(value) => value,
        Err(_) => {
            let yaml = trireme_yaml::Checked::new(text).map_err(serde_json::Error::custom)?;
            let first = yaml.documents().next().map(Value::deserialize).transpose();
            first
                .map_err(serde_json::Error::custom)?
                .unwrap_or_default()
        }
    };
    normalize(&mut value);
    match value {
        Value::Null => Ok(T::default()),
        Value::Object(_) => serde_json::from_value(value)
            .map_err(|error| serde_json::Error::custom(redact_parse_error(&error))),
        _ => Err(serde_json::Error::custom("expected a YAML or JSON mapping")),
    }
}

/// Applies YAML merge keys (`<<`) and removes null fields, which Go treats as unset.
fn normalize(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::Object(fields) => {
            fields.values_mut().for_each(normalize);
            let sources = match fields.remove("<<") {
                Some(Value::Array(sources)) => sources,
                source => source.into_iter().collect(),
            };
            for (name, value) in sources.iter().filter_map(Value::as_object).flatten() {
                fields.entry(name.as_str()).or_insert_with(|| value.clone());
            }
            fields.retain(|_, value| !value.is_null());
        }
        _ => {}
    }
}

/// Deserializes a boolean. Also accepts the YAML 1.1 spellings, such as `yes` and `no`, because kubectl parses YAML
/// 1.1.
fn boolean<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let value = Value::deserialize(deserializer)?;
    match (
        value.as_bool(),
        value.as_str().map(str::to_lowercase).as_deref(),
    ) {
        (Some(set), _) => Ok(set),
        (_, Some("y" | "yes" | "on")) => Ok(true),
        (_, Some("n" | "no" | "off")) => Ok(false),
        _ => Err(D::Error::custom(format!("{value} is not a boolean"))),
    }
}

/// Reads a certificate, key or token file. The error names the file.
pub(super) fn read_referenced(path: &Path) -> io::Result<String> {
    read_text(path).map_err(|cause| {
        let message = format!("failed to read {}: {cause}", path.display());
        io::Error::new(cause.kind(), message)
    })
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(MAX_FILE_BYTES + 1);
    if file.read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        let limit = MAX_FILE_BYTES >> 20;
        return Err(io::Error::other(format!("the file exceeds {limit} MiB")));
    }
    decode_text(bytes)
}

/// Decodes text and removes its byte order mark (BOM). Accepts UTF-8, and also UTF-16 with a BOM, which PowerShell's
/// `>` redirection writes.
pub(super) fn decode_text(bytes: Vec<u8>) -> io::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(unit).collect();
        String::from_utf16(&units).map_err(io::Error::other)
    };
    match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] => String::from_utf8(rest.to_vec()).map_err(io::Error::other),
        _ => String::from_utf8(bytes).map_err(io::Error::other),
    }
}
