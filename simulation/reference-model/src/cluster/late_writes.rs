//! Writes that are in flight when a leader crashes. Such a write can arrive at any later time, even after a new leader
//! has taken over. Each write must therefore carry its own preconditions: UID, resource version or name.

use trireme_controllers::{Action, Intent};
use trireme_model::meta;

use super::World;

/// Returns true if a controller's planned write (intent) names the object that it affects. A create with `generateName`
/// does not. If such a create arrives after its leader has crashed, the API cannot distinguish it from a request of the
/// current leader. The object is then created, and its controller later deletes it as surplus.
fn has_fixed_target(intent: &Intent) -> bool {
    match &intent.action {
        Action::Create { object, .. } => meta::generate_name(object).is_empty(),
        Action::Record => false,
        _ => true,
    }
}

impl World {
    /// Simulates a leader crash with writes in flight. `rest` holds the planned writes that have not been executed yet.
    /// The first group of concurrent writes (wave) in `rest` is saved, to be delivered after the crash.
    pub(super) fn crash_in_flight(&mut self, rest: &[&Intent]) {
        if !self.late_writes {
            return;
        }
        self.crash_pending = true;
        let wave = rest.first().map(|intent| intent.wave);
        let sent = rest.iter().take_while(|intent| Some(intent.wave) == wave);
        let sent = sent.filter(|intent| has_fixed_target(intent));
        self.in_flight_writes.extend(sent.copied().cloned());
    }

    /// Delivers one in-flight write, chosen at random. Returns false if there is none.
    pub(super) fn deliver_late_write(&mut self) -> bool {
        if self.in_flight_writes.is_empty() {
            return false;
        }
        let index = self.random(self.in_flight_writes.len() as u64) as usize;
        let intent = self.in_flight_writes.swap_remove(index);
        // The leader that sent the write has crashed, so the result is ignored.
        self.execute(&intent).ok();
        true
    }
}
