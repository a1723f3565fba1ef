//! Root CA publisher: maintains the `kube-root-ca.crt` ConfigMap in every namespace. The ConfigMap contains the CA
//! certificate with which pods verify the API server's certificate.

use serde_json::json;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::{Controller, is_namespace_active};
use crate::encoding::object_value;
use crate::view::{Object, ROOT_CA_CONFIG_MAP, View};

const NAME: &str = "root-ca-certificate-publisher";
const CA_KEY: &str = "ca.crt";

pub(crate) struct RootCaPublisher {
    pub ca_pem: String,
}

impl Controller for RootCaPublisher {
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
        super::enqueue_namespace(kinds::CONFIG_MAP, ROOT_CA_CONFIG_MAP, kind, before, after)
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        if !is_namespace_active(view, &key.name) {
            return plan;
        }
        let name = ObjectKey::new(key.name.clone(), ROOT_CA_CONFIG_MAP);
        let Some(existing) = view.objects.root_cas.get(&name) else {
            plan.push(Intent::new(
                NAME,
                "the namespace has no root CA ConfigMap",
                Action::Create {
                    kind: kinds::CONFIG_MAP.clone(),
                    namespace: key.name.clone(),
                    object: json!({
                        "apiVersion": "v1",
                        "kind": "ConfigMap",
                        "metadata": {"name": ROOT_CA_CONFIG_MAP, "namespace": key.name},
                        "data": {CA_KEY: self.ca_pem},
                    }),
                },
            ));
            return plan;
        };

        let data = existing.data.as_ref();
        let is_current =
            data.is_some_and(|data| data.len() == 1 && data.get(CA_KEY) == Some(&self.ca_pem));
        if !is_current && existing.metadata.deletion_timestamp.is_none() {
            let mut updated = k8s_openapi::api::core::v1::ConfigMap::clone(existing);
            updated.data = Some([(CA_KEY.to_owned(), self.ca_pem.clone())].into());
            plan.push(Intent::new(
                NAME,
                "the ConfigMap does not contain the current root CA",
                Action::Update {
                    kind: kinds::CONFIG_MAP.clone(),
                    object: object_value(&updated),
                },
            ));
        }
        plan
    }
}
