//! Reads the inputs of the startup decision from the data directory, and changes nothing.

use std::hash::{DefaultHasher, Hash, Hasher};

use anyhow::Result;
use trireme_identity::{
    IntegrityError, certificate_public_key, check_ca_bundle, check_private_key, public_key,
};

use crate::decision::startup::{CaFiles, Contents, File, KeyId, Marker, Role};
use crate::security::credentials::{SERVICE_ACCOUNT_KEY, digest_of};
use crate::storage::contents::has_data;
use crate::storage::directory::{
    Directory, DirectoryError, FENCED, IDENTITY, IDENTITY_COPY, Identity, SETTING_ASIDE,
    next_key_file,
};

pub fn inspect(directory: &Directory) -> Result<Contents> {
    Ok(Contents {
        identity: read_identity(directory, IDENTITY)?,
        identity_copy: read_identity(directory, IDENTITY_COPY).unwrap_or(File::Unreadable),
        ca: read_ca(directory, "ca"),
        peer_ca: read_ca(directory, "peer-ca"),
        service_account_key: read_key(directory, SERVICE_ACCOUNT_KEY, |pem| {
            check_private_key(pem)?;
            Ok(key_id(&digest_of(pem)))
        }),
        has_data: has_data(directory)?,
        marker: find_marker(directory),
    })
}

pub fn find_marker(directory: &Directory) -> Option<Marker> {
    if directory.path(SETTING_ASIDE).exists() {
        return Some(Marker::InterruptedSetAside);
    }
    directory.path(FENCED).exists().then_some(Marker::Fenced)
}

fn read_identity(directory: &Directory, name: &str) -> Result<File<Role>, DirectoryError> {
    match directory.identity_in(name) {
        Ok(Some(identity)) => Ok(File::Valid(role_of(&identity))),
        Ok(None) => Ok(File::Missing),
        Err(error) if error.is_invalid_content() => Ok(File::Unreadable),
        Err(error) => Err(error),
    }
}

fn role_of(identity: &Identity) -> Role {
    if identity.is_witness() {
        return Role::Witness;
    }
    let digest = Some(&identity.key_digest).filter(|digest| !digest.is_empty());
    Role::Server {
        service_account_key: digest.map(key_id),
    }
}

fn read_ca(directory: &Directory, name: &str) -> CaFiles {
    let private_key_id = |pem: &str| Ok(key_id(&public_key(pem)?));
    CaFiles {
        certificate: read_key(directory, &format!("tls/{name}.pem"), |pem| {
            check_ca_bundle(pem)?;
            Ok(key_id(&certificate_public_key(pem)?))
        }),
        key: read_key(directory, &format!("tls/{name}-key.pem"), private_key_id),
        next_key: read_key(directory, &next_key_file(name), private_key_id),
    }
}

fn read_key(
    directory: &Directory,
    name: &str,
    parse: fn(&str) -> Result<KeyId, IntegrityError>,
) -> File<KeyId> {
    match directory.read(name) {
        Ok(Some(pem)) => parse(&pem).map_or(File::Unreadable, File::Valid),
        Ok(None) => File::Missing,
        Err(_) => File::Unreadable,
    }
}

fn key_id(key: &impl Hash) -> KeyId {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    KeyId(hasher.finish())
}
