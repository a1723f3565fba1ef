//! The `trireme.raft.Maintenance` gRPC service.

use std::sync::Arc;

use serde::Serialize;
use tonic::{Request, Response, Status};
use trireme_api::{Permission, annotate_audit_event};
use trireme_proto::raft::MaintenanceDocument;
use trireme_proto::raft::maintenance_server::Maintenance;
use trireme_raft::Replica;

use super::observer::server_statuses;
use super::{Change, MaintenanceState, Stored};
use crate::decision::maintenance::{Operation, State};
use crate::security::access::records;

pub struct MaintenanceService {
    pub replica: Arc<Replica>,
    /// The ID of the Raft cluster.
    pub cluster: String,
}

type RpcResult = Result<Response<MaintenanceDocument>, Status>;

fn respond(document: &impl Serialize) -> RpcResult {
    let json = serde_json::to_vec(document).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(MaintenanceDocument { json: json.into() }))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn get(&self, request: Request<MaintenanceDocument>) -> RpcResult {
        Permission::ServerStatus.require(&request).await?;
        records::catch_up(&self.replica).await?;
        respond(&Stored::read(&self.replica, &self.cluster)?.state)
    }

    async fn inspect_servers(&self, request: Request<MaintenanceDocument>) -> RpcResult {
        Permission::Maintain.require(&request).await?;
        respond(&Vec::from_iter(server_statuses(&self.replica).await))
    }

    async fn change(&self, request: Request<MaintenanceDocument>) -> RpcResult {
        Permission::Maintain.require(&request).await?;
        let change = serde_json::from_slice(&request.into_inner().json);
        let change: Change = change.map_err(|error| Status::invalid_argument(error.to_string()))?;
        annotate_audit_event("trireme.io/maintenance", &describe(&change));

        records::catch_up(&self.replica).await?;
        let stored = Stored::read(&self.replica, &self.cluster)?;
        let mut state = stored.state.clone();
        apply(&mut state, change).map_err(Status::failed_precondition)?;
        if state != stored.state {
            stored.replace(&self.replica, &state).await?;
        }
        respond(&state)
    }
}

fn describe(change: &Change) -> String {
    match change {
        Change::Start(plan) => format!(
            "{} of {} machines",
            plan.operation.command(),
            plan.machines.len()
        ),
        Change::Resume => "resume".to_owned(),
        Change::Cancel => "cancel".to_owned(),
        Change::SetSchedule(Some(schedule)) => format!("window {}", schedule.window),
        Change::SetSchedule(None) => "no window".to_owned(),
    }
}

/// Applies a change, or returns the reason why it is rejected. Repeating a change has no further effect.
fn apply(state: &mut MaintenanceState, change: Change) -> Result<(), String> {
    let unfinished = state.plan.as_mut().filter(|plan| !plan.is_finished());
    match (change, unfinished) {
        (Change::SetSchedule(schedule), _) => state.schedule = schedule,
        (Change::Start(next), unfinished) => {
            // A stopped upgrade has cordoned nothing, and its command resumes it by starting again.
            let blocking = unfinished.filter(|plan| {
                plan.id != next.id
                    && (plan.operation == Operation::Reboot || plan.state == State::Running)
            });
            if let Some(plan) = blocking {
                return Err(plan.summary_with_advice());
            }
            if state.plan.as_ref().is_none_or(|plan| plan.id != next.id) {
                state.plan = Some(next);
            }
        }
        (Change::Resume, Some(plan)) if plan.state != State::Cancelled => {
            if plan.state != State::Running {
                plan.state = State::Running;
                plan.attempt = plan.attempt.wrapping_add(1);
                plan.is_automatic = false;
            }
        }
        (Change::Resume, _) => return Err("there is nothing to resume".to_owned()),
        (Change::Cancel, Some(plan)) => plan.state = State::Cancelled,
        (Change::Cancel, None) => {}
    }
    Ok(())
}
