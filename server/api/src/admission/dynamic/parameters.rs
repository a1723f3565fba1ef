//! Resolves a policy binding's `paramRef` to the objects that the policy receives as `params`.

use trireme_model::kinds::{Kind, NAMESPACE};
use trireme_model::selector::{LabelSelector, SelectorError};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::configuration::Binding;
use crate::admission::review::Review;
use crate::conversion;
use crate::storage::store::{Freshness, Store, Stored};

/// The reason that a binding's `paramRef` cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParamError {
    #[error("paramKind kind `&ParamKind{{APIVersion:{api_version},Kind:{kind},}}` not known")]
    UnknownKind { api_version: String, kind: String },
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    ForbiddenNamespace,
    #[error(
        "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
    )]
    MissingNamespace,
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
    #[error(transparent)]
    Selector(#[from] SelectorError),
    #[error(transparent)]
    Read(#[from] Status),
}

/// Returns the objects that the `paramRef` of an admission policy binding selects. The policy is evaluated once for
/// each of them. Returns a single null if the policy has no parameters. An error means that the policy or binding is
/// misconfigured.
pub(super) async fn resolve(
    review: &Review<'_>,
    param_kind: &Value,
    binding: &Binding,
) -> Result<Vec<Value>, ParamError> {
    let reference = &binding.param_ref;
    if param_kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let context = review.context();
    let text = |value: &Value, field: &str| value[field].as_str().unwrap_or_default().to_owned();
    let version = text(param_kind, "apiVersion");
    let name = text(param_kind, "kind");
    let kinds = context.crds.kinds();
    let kind = kinds
        .find_kind(&version, &name)
        .ok_or_else(|| ParamError::UnknownKind {
            api_version: version.clone(),
            kind: name.clone(),
        })?;
    let namespace = match (kind.is_namespaced(), text(reference, "namespace")) {
        (true, specified) if !specified.is_empty() => specified,
        (true, _) if *review.kind() == *NAMESPACE => review.name().to_owned(),
        (true, _) => review.namespace().to_owned(),
        (false, specified) if !specified.is_empty() => {
            return Err(ParamError::ForbiddenNamespace);
        }
        (false, specified) => specified,
    };
    if kind.is_namespaced() && namespace.is_empty() {
        return Err(ParamError::MissingNamespace);
    }

    let found = match text(reference, "name").as_str() {
        "" => list_by_selector(&context.store, kind, &namespace, &reference["selector"])?,
        name => get_by_name(&context.store, &kind.key(&namespace, name)).await?,
    };
    if found.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return Err(ParamError::NotFound);
    }

    let mut params = Vec::with_capacity(found.len());
    for stored in found {
        let converted = conversion::document(&context.egress, kind, stored).await?;
        params.push(converted.into_value()?);
    }
    Ok(params)
}

async fn get_by_name(store: &Store, key: &str) -> Result<Vec<Stored>, ParamError> {
    let mut found = store.read(key)?;
    if found.is_none() {
        // The parameter object may just have been created through another server, so catch up with the cluster and read
        // again.
        store.ensure_fresh(Freshness::Linearizable).await?;
        found = store.read(key)?;
    }
    Ok(found.into_iter().collect())
}

fn list_by_selector(
    store: &Store,
    kind: &Kind,
    namespace: &str,
    selector: &Value,
) -> Result<Vec<Stored>, ParamError> {
    let selector = LabelSelector::from_json(selector)?;
    let prefix = kind.prefix(Some(namespace));
    let (kvs, _) = store.read_prefix(&prefix)?;
    let mut found = Vec::new();
    for kv in &kvs {
        let stored = Stored::new(kv);
        let object = stored.value()?;
        if selector.matches(&meta::labels(&object)) {
            found.push(stored);
        }
    }
    Ok(found)
}
