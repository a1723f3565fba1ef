//! What was on its way when a leader died: it arrives at any later moment, while another one leads. Whatever it rests on has
//! to be in it: uid, version, name.

use trireme_controllers::{Action, Intent};
use trireme_model::meta;

use super::World;

/// Whether it says of what it is a part. One more object under a name that was drawn cannot be told from one that is wanted:
/// it is made, and taken away again as surplus.
fn has_fixed_target(intent: &Intent) -> bool {
    match &intent.action {
        Action::Create { object, .. } => meta::generate_name(object).is_empty(),
        Action::Record => false,
        _ => true,
    }
}

impl World {
    /// The leader dies when it has sent the first of these writes, all that may go together.
    pub(super) fn crash_in_flight(&mut self, rest: &[&Intent]) {
        if !self.late_writes {
            return;
        }
        self.crash_pending = true;
        let wave = rest.first().map(|it| it.wave);
        let sent = rest.iter().take_while(|it| Some(it.wave) == wave);
        let sent = sent.filter(|it| has_fixed_target(it));
        self.late.extend(sent.copied().cloned());
    }

    /// One of them arrives. Answers whether there was any.
    pub(super) fn deliver_late_write(&mut self) -> bool {
        if self.late.is_empty() {
            return false;
        }
        let index = self.random(self.late.len() as u64) as usize;
        let intent = self.late.swap_remove(index);
        // Nobody waits for the answer any more.
        self.execute(&intent).ok();
        true
    }
}
