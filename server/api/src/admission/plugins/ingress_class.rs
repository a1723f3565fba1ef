//! The DefaultIngressClass admission plugin: assigns the default IngressClass to an Ingress that specifies no class.

use trireme_model::kinds::{
    DEFAULT_INGRESS_CLASS_ANNOTATION, INGRESS, INGRESS_CLASS, INGRESS_CLASS_ANNOTATION,
};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::Stored;

pub(super) struct DefaultIngressClass;

impl BuiltinPlugin for DefaultIngressClass {
    fn name(&self) -> &'static str {
        "DefaultIngressClass"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let ingress = review.object();
        review.creates()
            && review.kind().stored() == *INGRESS
            && ingress["spec"]["ingressClassName"].is_null()
            && meta::annotation(ingress, INGRESS_CLASS_ANNOTATION).is_none()
    }

    /// Sets the Ingress's `ingressClassName` to the default IngressClass. If several classes are marked as default,
    /// uses the newest, with ties broken by name.
    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let (classes, _) = review
            .context()
            .store
            .read_prefix(&INGRESS_CLASS.prefix(None))?;
        let mut default: Option<Value> = None;
        for class in &classes {
            let class = Stored::new(class).value()?;
            let marked = meta::annotation(&class, DEFAULT_INGRESS_CLASS_ANNOTATION) == Some("true");
            let is_newer =
                |than: &Value| meta::creation_timestamp(&class) > meta::creation_timestamp(than);
            if marked && default.as_ref().is_none_or(is_newer) {
                default = Some(class);
            }
        }
        if let Some(class) = default {
            review.object["spec"]["ingressClassName"] = meta::name(&class).into();
        }
        Ok(())
    }
}
