//! Errors of reading a snapshot, an EncryptionConfiguration or a stored object.

use trireme_model::status::Status;
use trireme_rules::protobuf;

/// The reason that a snapshot, an EncryptionConfiguration or a stored object cannot be read.
///
/// The messages about a single object are written to follow the object's name.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is not an etcd snapshot.
    #[error("this is not an etcd snapshot{0}")]
    Foreign(ForeignFile),
    /// The file is an etcd snapshot, but it is incomplete or corrupt.
    #[error("the snapshot is truncated or damaged: {0}")]
    Damaged(Damage),
    /// The snapshot is valid, but contains no Kubernetes objects.
    #[error("the snapshot has no keys under /registry/, so it is not from a Kubernetes cluster")]
    NotKubernetes,
    /// The objects exceed the memory limit, which is given in MiB.
    #[error("the objects exceed the limit of {0} MiB")]
    TooLarge(usize),
    /// The EncryptionConfiguration is invalid.
    #[error("invalid EncryptionConfiguration: {0}")]
    Configuration(ConfigurationError),
    /// An object is encrypted with the named key, which the EncryptionConfiguration does not have.
    #[error(
        "encrypted with key {0:?}; pass the source's EncryptionConfiguration with --encryption-config"
    )]
    MissingKey(String),
    /// The EncryptionConfiguration has a key with the right name, but that key does not decrypt the object.
    #[error("key {0:?} of the EncryptionConfiguration does not decrypt it")]
    WrongKey(String),
    /// An object is encrypted by a KMS provider, whose keys are not in the EncryptionConfiguration.
    #[error("encrypted by a KMS plugin; import from the running cluster with --kubeconfig")]
    Kms,
    /// A stored value is not a Kubernetes object.
    #[error("failed to decode it: {0}")]
    Undecodable(DecodeError),
    /// Reading the file failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// The type of a file that is not an etcd snapshot. Each message continues that of [`Error::Foreign`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForeignFile {
    /// A ZIP or gzip file.
    #[error(", but a compressed file; unpack it first")]
    Compressed,
    /// An SQLite database, such as the default datastore of K3s.
    #[error(", but an SQLite database")]
    Sqlite,
    /// An SQLite database that does not have kine's table.
    #[error(
        ", but an SQLite database without k3s's table `kine`; check that its -wal file is next to it"
    )]
    OtherSqlite,
    /// A bbolt database that does not have etcd's bucket.
    #[error(", but another bbolt database")]
    OtherDatabase,
    /// A file of any other type.
    #[error("; create one with `etcdctl snapshot save`")]
    Unknown,
}

/// The inconsistency that was found in a damaged snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The header of an SQLite database has an impossible page size.
    #[error("its header is invalid")]
    InvalidHeader,
    /// The header of an SQLite write-ahead log is incomplete or corrupt, or has another page size than the database.
    #[error("the header of its -wal file is invalid")]
    InvalidWal,
    /// The pages or the schema of an SQLite database are corrupt, or some pages are missing.
    #[error("the SQLite database is inconsistent")]
    InconsistentDatabase,
    /// Neither of the two meta pages matches its checksum.
    #[error("no meta page is valid")]
    NoValidMetaPage,
    /// The file has fewer pages than its meta page specifies.
    #[error("the file ends before its last page")]
    Truncated,
    /// A page extends beyond the end of the file, or is implausibly large.
    #[error("a page lies outside the file")]
    PageOutOfBounds,
    /// A page is its own descendant.
    #[error("the pages form a cycle")]
    PageCycle,
    /// A page of the tree is neither a branch nor a leaf.
    #[error("a page has an unexpected type")]
    UnexpectedPageType,
    /// A key, a value or a header extends beyond the end of its page.
    #[error("an element lies outside its page")]
    ElementOutOfBounds,
    /// Two key-value pairs of a leaf page share bytes.
    #[error("two elements overlap")]
    OverlappingElements,
    /// A value in etcd's bucket is not an `mvccpb.KeyValue`, or a row of kine's table cannot be decoded.
    #[error("a revision is malformed")]
    MalformedRevision,
    /// The file ends within the SHA-256 hash that follows the database.
    #[error("its checksum is incomplete")]
    IncompleteChecksum,
    /// The database does not match the SHA-256 hash that follows it.
    #[error("its checksum does not match")]
    ChecksumMismatch,
}

/// The reason that an EncryptionConfiguration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    /// The file is not valid YAML.
    #[error("{0}")]
    Syntax(Status),
    /// The file contains an object of another kind.
    #[error("the file has another kind")]
    WrongKind,
    /// The secret of a key is missing or is not valid Base64.
    #[error("the secret of key {name:?} is not Base64")]
    InvalidSecret {
        /// The key, as `PROVIDER:NAME`.
        name: String,
    },
}

/// The reason that a stored value is not a Kubernetes object.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The value has Kubernetes' protobuf prefix, but is malformed.
    #[error("{0}")]
    Protobuf(protobuf::Error),
    /// The value is neither protobuf nor JSON.
    #[error("{0}")]
    Json(serde_json::Error),
    /// The decoded value has no `kind` or no `metadata.name`.
    #[error("it has no kind or no name")]
    Unidentified,
}

impl From<Damage> for Error {
    fn from(damage: Damage) -> Error {
        Error::Damaged(damage)
    }
}

impl From<ConfigurationError> for Error {
    fn from(error: ConfigurationError) -> Error {
        Error::Configuration(error)
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Error {
        Error::Undecodable(error)
    }
}
