//! This server's membership in the Raft group, and the changes that other servers request.

mod changes;
mod monitor;
mod request;
mod service;
mod view;

pub use changes::MembershipChanges;
pub use monitor::MembershipMonitor;
pub use request::become_member;
pub use service::MembershipService;
pub use view::membership_view;
