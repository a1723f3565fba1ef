//! Checks an entry of a webhook configuration.

use k8s_openapi::api::admissionregistration::v1::{RuleWithOperations, ServiceReference};

use super::Checker;
use crate::manifests::{Webhook, is_empty, parse_selector};
use crate::{Rule, TargetError, Workload, namespace_labels};

const DEFAULT_WEBHOOK_PORT: i32 = 443;

impl Checker<'_> {
    pub(super) fn check_webhook(&mut self, webhook: &Webhook) {
        if let Some(reference) = &webhook.spec.client_config.service {
            self.check_webhook_service(webhook, reference);
        }
        self.check_deadlock(webhook);

        let explanation = match self.manifests.webhook_backends(webhook.spec).is_empty() {
            true => "The webhook's pods are not in the input, so it is not called.",
            false => {
                "While it is available, the webhook is assumed to allow every request unchanged."
            }
        };
        let field = format!("{}.clientConfig", webhook.path);
        self.findings
            .assumption(webhook.configuration, &field)
            .because(explanation)
            .suggest("Test it on a cluster.");
    }

    fn check_webhook_service(&mut self, webhook: &Webhook, reference: &ServiceReference) {
        let manifests = self.manifests;
        let id = manifests.id_in(&reference.namespace, &reference.name);
        if fails_closed(webhook)
            && manifests.object("Service", &id).is_none()
            && manifests.workloads_in(&reference.namespace).count() > 0
        {
            let field = format!("{}.clientConfig.service.name", webhook.path);
            self.findings
                .mistake(Rule::MissingObject, webhook.configuration, &field)
                .unless(self.has_operator)
                .because(format!("The Service {id} is not in the input. Without it, every request that the webhook intercepts is rejected."))
                .suggest("Correct the name, or add the Service to the input.");
        }

        let port = reference.port.unwrap_or(DEFAULT_WEBHOOK_PORT);
        let target = manifests.target(&format!("{id}:{port}"));
        if let Err(error @ TargetError::UnknownPort { .. }) = target {
            let field = format!("{}.clientConfig.service.port", webhook.path);
            self.findings
                .mistake(Rule::ServicePort, webhook.configuration, &field)
                .because(format!("{error}."))
                .suggest("Use a port of the Service.");
        }
    }

    /// A run cannot show this deadlock, because Trireme admits a webhook's own pods while the webhook is down.
    fn check_deadlock(&mut self, webhook: &Webhook) {
        let mut rules = webhook.spec.rules.iter().flatten();
        let backends = self.manifests.webhook_backends(webhook.spec);
        let is_selected = |backend| self.webhook_selects(webhook, backend);
        if !self.scenario.mode.targets_trireme
            && fails_closed(webhook)
            && rules.any(matches_pod_creation)
            && backends.iter().any(is_selected)
        {
            let field = format!("{}.namespaceSelector", webhook.path);
            self.findings
                .mistake(Rule::WebhookDeadlock, webhook.configuration, &field)
                .unless(!is_empty(&webhook.spec.match_conditions))
                .because("The webhook intercepts its own pods and fails closed. On Kubernetes, it cannot come back once it is down.")
                .suggest("Exclude the webhook's namespace, or its pods with an objectSelector.");
        }
    }

    fn webhook_selects(&self, webhook: &Webhook, workload: &Workload) -> bool {
        let namespace = self.manifests.namespace_object(workload.namespace());
        let selects = |selector: &Option<_>, labels| {
            selector.is_none() || parse_selector(selector.as_ref()).matches(labels)
        };
        let labels = namespace_labels(namespace);
        selects(&webhook.spec.namespace_selector, &labels)
            && selects(&webhook.spec.object_selector, workload.labels())
    }
}

fn fails_closed(webhook: &Webhook) -> bool {
    webhook.spec.failure_policy.as_deref() != Some("Ignore")
}

fn matches_pod_creation(rule: &RuleWithOperations) -> bool {
    let lists = |values: &Option<Vec<String>>, wanted: &str| {
        let mut values = values.iter().flatten();
        values.any(|value| [wanted, "*", "*/*"].contains(&value.as_str()))
    };
    lists(&rule.api_groups, "")
        && lists(&rule.resources, "pods")
        && lists(&rule.operations, "CREATE")
}
