//! Bootstrap signer controller: signs the public `cluster-info` ConfigMap with each bootstrap token, so that a client
//! holding a token can verify the ConfigMap's content.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trireme_model::bootstrap::{
    self, CLUSTER_INFO, CLUSTER_INFO_NAMESPACE, KUBECONFIG, SIGNATURE_PREFIX, signature,
};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Subresource};

use super::Controller;
use crate::view::{Object, View};

const NAME: &str = "bootstrap-signer-controller";

pub(crate) struct BootstrapSignerController;

impl Controller for BootstrapSignerController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        let signed = ObjectKey::new(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO);
        let Some(key) = after.or(before).map(Object::key) else {
            return Vec::new();
        };
        let is_token = kind == kinds::SECRET && key.namespace == bootstrap::NAMESPACE;
        match is_token || kind == kinds::CONFIG_MAP && key == signed {
            true => vec![signed],
            false => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(info) = view.objects.cluster_infos.get(key) else {
            return plan;
        };
        let data = info.data.clone().unwrap_or_default();
        let Some(content) = data.get(KUBECONFIG) else {
            return plan;
        };

        let tokens = view.secrets(bootstrap::NAMESPACE);
        let unexpired = tokens.filter(|(_, token)| {
            token
                .expiration
                .is_none_or(|expires_at| expires_at > view.now())
        });
        let signers = unexpired.filter_map(|(_, token)| token.signer.as_ref());
        let desired: BTreeMap<String, Value> = signers
            .map(|(id, secret)| {
                let name = format!("{SIGNATURE_PREFIX}{id}");
                (name, signature(id, secret, content).into())
            })
            .collect();

        // Build a merge patch for the `cluster-info` signatures. First set every existing signature to null, which
        // removes it, and then overlay the desired signatures.
        let old = data
            .keys()
            .filter(|name| name.starts_with(SIGNATURE_PREFIX));
        let mut changes: BTreeMap<String, Value> =
            old.map(|name| (name.clone(), Value::Null)).collect();
        changes.extend(desired);
        changes.retain(|name, value| {
            let current = data.get(name).map(String::as_str);
            current != value.as_str()
        });
        if changes.is_empty() {
            return plan;
        }

        plan.push(Intent::new(
            NAME,
            "the cluster-info signatures do not match the bootstrap tokens",
            Action::Patch {
                kind: kinds::CONFIG_MAP.clone(),
                namespace: key.namespace.clone(),
                name: key.name.clone(),
                subresource: Subresource::Main,
                patch: json!({
                    "metadata": {
                        "uid": info.metadata.uid,
                        "resourceVersion": info.metadata.resource_version,
                    },
                    "data": changes,
                }),
            },
        ));
        plan
    }
}
