//! CSR signing controller: signs approved CertificateSigningRequests that are addressed to one of the cluster's
//! built-in signers.

use trireme_model::certificates;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use crate::view::{Object, View};

const NAME: &str = "certificatesigningrequest-signing-controller";

pub(crate) struct CsrSigningController;

impl Controller for CsrSigningController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        match after {
            Some(after) if kind == kinds::CERTIFICATE_SIGNING_REQUEST => vec![after.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(request) = view.objects.certificate_requests.get(key) else {
            return plan;
        };
        let is_approved = request.has_condition("Approved") && !request.has_condition("Denied");
        let is_done = request.is_issued || request.has_condition("Failed");
        if !is_approved || is_done || !certificates::is_built_in_signer(&request.signer) {
            return plan;
        }
        plan.push(Intent::new(
            NAME,
            "the CSR was approved",
            Action::SignCsr {
                request: request.object.clone(),
            },
        ));
        plan
    }
}
