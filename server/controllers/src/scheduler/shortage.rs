//! Resource shortages. A shortage occurs when a pod requests more of a resource than a node has free. This module also
//! formats the amounts for messages.

use std::borrow::Cow;

pub(super) const PODS: &str = "pods";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    pub resource: Cow<'static, str>,
    /// The requested amount. Like `free` and `allocatable`, it is in millicores, bytes or a plain count.
    pub requested: i64,
    pub free: i64,
    pub allocatable: i64,
}

/// Returns the shortage if the request exceeds the free amount. A request of zero always fits.
pub(super) fn of(
    request: i64,
    capacity: i64,
    used: i64,
    resource: impl FnOnce() -> Cow<'static, str>,
) -> Option<Shortage> {
    let free = capacity.saturating_sub(used);
    (request > 0 && request > free).then(|| Shortage {
        resource: resource(),
        requested: request,
        free,
        allocatable: capacity,
    })
}

impl Shortage {
    /// Returns kube-scheduler's message for this resource shortage, such as `Insufficient cpu`.
    pub fn reason(&self) -> String {
        match &*self.resource {
            PODS => "Too many pods".to_owned(),
            resource => format!("Insufficient {resource}"),
        }
    }

    /// Returns true if the request exceeds the node's allocatable amount, so that preemption cannot help.
    pub fn exceeds_allocatable(&self) -> bool {
        self.resource != PODS && self.requested > self.allocatable
    }

    /// Formats the amounts, as in `requested 3, free 1.2 of 4`. The request is rounded up and the other amounts down,
    /// so that the request always appears larger than the free amount.
    pub fn amounts(&self) -> String {
        let request = self.format_amount(self.requested, true);
        let free = self.format_amount(self.free.max(0), false);
        let capacity = self.format_amount(self.allocatable, false);
        format!("requested {request}, free {free} of {capacity}")
    }

    fn format_amount(&self, amount: i64, up: bool) -> String {
        const BINARY: [(&str, u32); 6] = [
            ("Ei", 60),
            ("Pi", 50),
            ("Ti", 40),
            ("Gi", 30),
            ("Mi", 20),
            ("Ki", 10),
        ];
        match &*self.resource {
            "cpu" => decimal(amount, 1000, up),
            "memory" | "ephemeral-storage" => {
                let unit = BINARY.iter().find(|(_, bits)| amount >= 1 << bits);
                let (name, bits) = unit.copied().unwrap_or(("", 0));
                decimal(amount, 1 << bits, up) + name
            }
            name if name.starts_with("hugepages-") => decimal(amount, 1 << 20, up) + "Mi",
            _ => amount.to_string(),
        }
    }
}

/// Formats `amount / unit` with up to three decimal places.
fn decimal(amount: i64, unit: i64, up: bool) -> String {
    let scaled = i128::from(amount) * 1000;
    let unit = i128::from(unit);
    let thousandths = if up {
        (scaled + unit - 1) / unit
    } else {
        scaled / unit
    };
    let text = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::Shortage;

    #[test]
    fn formats_amounts_in_readable_units() {
        let amounts = |resource: &str, request, free, capacity| {
            let resource = resource.to_owned().into();
            let shortage = Shortage {
                resource,
                requested: request,
                free,
                allocatable: capacity,
            };
            shortage.amounts()
        };
        assert_eq!(
            amounts("cpu", 3000, 1200, 4000),
            "requested 3, free 1.2 of 4"
        );
        assert_eq!(
            amounts("memory", 5 << 30, 1536 << 20, 8 << 30),
            "requested 5Gi, free 1.5Gi of 8Gi"
        );
        assert_eq!(
            amounts("memory", (1 << 30) + 1, 1 << 30, 1 << 30),
            "requested 1.001Gi, free 1Gi of 1Gi"
        );
        assert_eq!(
            amounts("example.com/gpu", 2, -1, 1),
            "requested 2, free 0 of 1"
        );
    }
}
