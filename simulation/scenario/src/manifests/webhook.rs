//! The entries of admission webhook configurations.

use k8s_openapi::api::admissionregistration::v1::ValidatingWebhook;
use serde_json::Value;

use super::decoded::{WEBHOOK_KINDS, WebhookConfiguration};
use super::{Manifests, Service, Workload};

/// One entry of a webhook configuration.
pub(crate) struct Webhook<'a> {
    pub(crate) configuration: &'a Value,
    /// The path of the entry.
    pub(crate) path: String,
    pub(crate) spec: &'a ValidatingWebhook,
}

impl Manifests {
    pub(crate) fn webhooks(&self) -> impl Iterator<Item = Webhook<'_>> {
        let entries = WEBHOOK_KINDS.iter().flat_map(|kind| self.entries(kind));
        let configurations = entries.filter_map(|entry| entry.decoded::<WebhookConfiguration>());
        configurations.flat_map(|configuration| {
            let specs = configuration.spec.webhooks.iter().enumerate();
            specs.map(move |(index, spec)| Webhook {
                configuration: configuration.object,
                path: format!("webhooks[{index}]"),
                spec,
            })
        })
    }

    /// Returns the workloads that serve a webhook. A webhook without any is not simulated.
    pub fn webhook_backends(&self, webhook: &ValidatingWebhook) -> Vec<Workload<'_>> {
        let Some(reference) = &webhook.client_config.service else {
            return Vec::new();
        };
        let id = self.id_in(&reference.namespace, &reference.name);
        match self.get(&id) {
            Some(service) if !Service::is_external_name(&service) => self.workloads_behind(&id),
            _ => Vec::new(),
        }
    }
}
