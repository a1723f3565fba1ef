//! Checks an entry of a webhook configuration.

use serde_json::{Value, json};
use trireme_model::selector::LabelSelector;

use super::Checker;
use crate::json::{items, text};
use crate::manifests::{Labels, Webhook};
use crate::{Rule, TargetError, Workload, namespace_labels};

const DEFAULT_WEBHOOK_PORT: u64 = 443;

impl Checker<'_> {
    pub(super) fn check_webhook(&mut self, webhook: &Webhook) {
        self.check_webhook_service(webhook);
        self.check_webhook_port(webhook);
        self.check_deadlock(webhook);

        let explanation = match self.manifests.webhook_backends(webhook.spec).is_empty() {
            true => "The webhook's pods are not in the input, so it is not called.",
            false => {
                "While it is available, the webhook is assumed to allow every request unchanged."
            }
        };
        self.findings.assumption(
            webhook.configuration,
            &format!("{}.clientConfig", webhook.path),
            explanation,
            "Test it on a cluster.",
        );
    }

    fn check_webhook_service(&mut self, webhook: &Webhook) {
        let manifests = self.manifests;
        let namespace = text(&webhook.spec["clientConfig"]["service"]["namespace"]);
        let id = manifests.webhook_service(webhook.spec);
        if webhook.spec["failurePolicy"] != "Ignore"
            && manifests.object("Service", &id).is_none()
            && manifests
                .workloads()
                .any(|workload| workload.namespace() == namespace)
        {
            self.findings
                .mistake(
                    Rule::MissingObject,
                    webhook.configuration,
                    &format!("{}.clientConfig.service.name", webhook.path),
                    &format!("The Service {id} is not in the input. Without it, every request that the webhook intercepts is rejected."),
                    "Correct the name, or add the Service to the input.",
                )
                .unless(self.has_operator);
        }
    }

    fn check_webhook_port(&mut self, webhook: &Webhook) {
        let id = self.manifests.webhook_service(webhook.spec);
        let port = webhook.spec["clientConfig"]["service"]["port"]
            .as_u64()
            .unwrap_or(DEFAULT_WEBHOOK_PORT);
        if let Err(error @ TargetError::UnknownPort { .. }) =
            self.manifests.target(&format!("{id}:{port}"))
        {
            let field = format!("{}.clientConfig.service.port", webhook.path);
            self.findings.mistake(
                Rule::ServicePort,
                webhook.configuration,
                &field,
                &format!("{error}."),
                "Use a port of the Service.",
            );
        }
    }

    /// A run cannot show this deadlock, because Trireme admits a webhook's own pods while the webhook is down.
    fn check_deadlock(&mut self, webhook: &Webhook) {
        let spec = webhook.spec;
        if self.scenario.mode.targets_trireme
            || spec["failurePolicy"] == "Ignore"
            || !items(&spec["rules"]).iter().any(matches_pod_creation)
        {
            return;
        }

        let backends = self.manifests.webhook_backends(spec);
        if backends
            .iter()
            .any(|backend| self.webhook_selects(spec, backend))
        {
            self.findings.mistake(
            Rule::WebhookDeadlock,
            webhook.configuration,
            &format!("{}.namespaceSelector", webhook.path),
            "The webhook intercepts its own pods and fails closed. On Kubernetes, it cannot come back once it is down.",
            "Exclude the webhook's namespace, or its pods with an objectSelector.",
        ).unless(!items(&spec["matchConditions"]).is_empty());
        }
    }

    fn webhook_selects(&self, spec: &Value, workload: &Workload) -> bool {
        let unlabelled = json!({"metadata": {"name": workload.namespace()}});
        let namespace = self
            .manifests
            .object("Namespace", workload.namespace())
            .unwrap_or(&unlabelled);
        let selects = |field: &str, labels: &Labels| {
            spec[field].is_null()
                || LabelSelector::from_json(&spec[field])
                    .is_ok_and(|selector| selector.matches(labels))
        };
        selects("namespaceSelector", &namespace_labels(namespace))
            && selects("objectSelector", workload.labels())
    }
}

fn matches_pod_creation(rule: &Value) -> bool {
    let lists = |field: &str, wanted: &str| {
        items(&rule[field])
            .iter()
            .any(|value| [wanted, "*", "*/*"].contains(&text(value)))
    };
    lists("apiGroups", "") && lists("resources", "pods") && lists("operations", "CREATE")
}
