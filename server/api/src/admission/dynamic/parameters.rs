//! Resolves a policy binding's `paramRef` to the objects that the policy receives as `params`.

use trireme_model::kinds::{Kind, NAMESPACE};
use trireme_model::selector::LabelSelector;
use trireme_model::{Value, meta};

use super::configuration::Binding;
use crate::admission::review::Review;
use crate::conversion;
use crate::storage::store::{Freshness, Store, Stored};

/// Returns the objects that the `paramRef` of an admission policy binding selects. The policy is evaluated once for
/// each of them. Returns a single null if the policy has no parameters. An error means that the policy or binding is
/// misconfigured.
pub(super) async fn resolve(
    review: &Review<'_>,
    param_kind: &Value,
    binding: &Binding,
) -> Result<Vec<Value>, String> {
    let reference = &binding.param_ref;
    if param_kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let context = review.context();
    let text = |value: &Value, field: &str| value[field].as_str().unwrap_or_default().to_owned();
    let version = text(param_kind, "apiVersion");
    let name = text(param_kind, "kind");
    let kinds = context.crds.kinds();
    let kind = kinds.find_kind(&version, &name).ok_or_else(|| {
        format!("paramKind kind `&ParamKind{{APIVersion:{version},Kind:{name},}}` not known")
    })?;
    let namespace = match (kind.is_namespaced(), text(reference, "namespace")) {
        (true, specified) if !specified.is_empty() => specified,
        (true, _) if *review.kind() == *NAMESPACE => review.name().to_owned(),
        (true, _) => review.namespace().to_owned(),
        (false, specified) if !specified.is_empty() => {
            let message =
                "paramRef.namespace must not be provided for a cluster-scoped `paramKind`";
            return Err(message.to_owned());
        }
        (false, specified) => specified,
    };
    if kind.is_namespaced() && namespace.is_empty() {
        let message = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
        return Err(message.to_owned());
    }

    let found = match text(reference, "name").as_str() {
        "" => list_by_selector(&context.store, kind, &namespace, &reference["selector"])?,
        name => get_by_name(&context.store, &kind.key(&namespace, name)).await?,
    };
    if found.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        let message = "no params found for policy binding with `Deny` parameterNotFoundAction";
        return Err(message.to_owned());
    }

    let mut params = Vec::with_capacity(found.len());
    for stored in found {
        let converted = conversion::document(&context.egress, kind, stored).await;
        let converted = converted.and_then(|document| document.into_value());
        params.push(converted.map_err(|status| status.message)?);
    }
    Ok(params)
}

async fn get_by_name(store: &Store, key: &str) -> Result<Vec<Stored>, String> {
    let read = || store.read(key).map_err(|status| status.message);
    let mut found = read()?;
    if found.is_none() {
        // The parameter object may just have been created through another server, so catch up with the cluster and read
        // again.
        let caught_up = store.ensure_fresh(Freshness::Linearizable).await;
        caught_up.map_err(|status| status.message)?;
        found = read()?;
    }
    Ok(found.into_iter().collect())
}

fn list_by_selector(
    store: &Store,
    kind: &Kind,
    namespace: &str,
    selector: &Value,
) -> Result<Vec<Stored>, String> {
    let selector = LabelSelector::from_json(selector).map_err(|error| error.to_string())?;
    let prefix = kind.prefix(Some(namespace));
    let (kvs, _) = store
        .read_prefix(&prefix)
        .map_err(|status| status.message)?;
    let mut found = Vec::new();
    for kv in &kvs {
        let stored = Stored::new(kv);
        let object = stored.value().map_err(|status| status.message)?;
        if selector.matches(&meta::labels(&object)) {
            found.push(stored);
        }
    }
    Ok(found)
}
