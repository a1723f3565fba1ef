//! Generated cases: random routes and requests, every combination of certificates, and changes to a listener.

mod certificates;
mod listener_change;
mod traffic;

use crate::case::Case;

const GROUP: &str = "generated";

pub fn cases() -> Vec<Case> {
    let mut cases = vec![listener_change::case()];
    cases.extend(traffic::cases());
    cases.extend(certificates::cases());
    cases
}
