//! Rolling reboots and upgrades: their records in the store, and the documents of the gRPC service.
//!
//! The leader runs the [`controller`], which performs the decisions of [`crate::decision::maintenance`].

pub(crate) mod controller;
mod observer;
pub(crate) mod service;

use serde::{Deserialize, Serialize};
use trireme_raft::Replica;
use trireme_state::{Command, Reply};

use crate::decision::maintenance::window::Window;
use crate::decision::maintenance::{Plan, Settings};
use crate::security::access::records::{Record, RecordError};

const RECORD: &str = "/maintenance/state";

/// The response of `Maintenance/Get` and `Maintenance/Change`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MaintenanceState {
    /// The ID of the Raft cluster. A restore or a forced recovery changes it, and abandons the plan and the window.
    cluster: String,
    /// The current or last plan.
    pub plan: Option<Plan>,
    pub schedule: Option<Schedule>,
    /// The Unix time at which the window opened in which a plan last started. Each window starts at most one.
    last_window: i64,
}

/// The maintenance window, and the settings of the plans that start in it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Schedule {
    pub window: Window,
    pub settings: Settings,
}

/// The request of `Maintenance/Change`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Change {
    Start(Plan),
    Resume,
    Cancel,
    SetSchedule(Option<Schedule>),
}

/// The state as the local replica has it.
struct Stored {
    record: Record<MaintenanceState>,
    state: MaintenanceState,
}

impl Stored {
    fn read(replica: &Replica, cluster: &str) -> Result<Stored, RecordError> {
        let mut record = Record::<MaintenanceState>::read(replica, RECORD.to_owned())?;
        let own = record.value.take().filter(|state| state.cluster == cluster);
        let state = own.unwrap_or_else(|| MaintenanceState {
            cluster: cluster.to_owned(),
            ..MaintenanceState::default()
        });
        Ok(Stored { record, state })
    }

    /// Replaces the state, unless it has changed since it was read. Earlier releases ignore the record, so this needs no
    /// cluster version, and an upgrade can use it before it is finalized.
    async fn replace(
        &self,
        replica: &Replica,
        state: &MaintenanceState,
    ) -> Result<(), RecordError> {
        match replica
            .propose(Command::Txn(self.record.replacement(state)?))
            .await?
        {
            Reply::Txn(reply) if reply.succeeded => Ok(()),
            _ => Err(RecordError::Conflict),
        }
    }
}
