//! ValidatingWebhookConfiguration: admission webhooks that can reject requests.

use serde_json::Value;
use trireme_model::meta::map_mut;
use trireme_model::status::Errors;

use super::{default_webhook, webhook_cells, webhook_columns};
use crate::checks::admission;
use crate::defaulting::each;
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct ValidatingWebhookConfiguration;

impl Rules for ValidatingWebhookConfiguration {
    fn default(&self, object: &mut Value) {
        for entry in each(Some(map_mut(object)), "webhooks") {
            default_webhook(entry);
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        admission::webhooks(object, None, errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        admission::webhooks(new, Some(old), errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        webhook_columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        webhook_cells(object, now)
    }
}
