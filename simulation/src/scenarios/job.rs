//! The input of a scenario run.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trireme_scenario::{Manifests, Scenario};

/// The manifests, scenario and options that all seeds of a command share.
#[derive(Default, Serialize, Deserialize)]
pub struct Job {
    /// The application under test.
    pub manifests: Manifests,
    /// The load, faults and expectations.
    pub scenario: Scenario,
    /// Set if the run tests Trireme itself instead of a user's application.
    pub suite: Option<Suite>,
    /// The name of a bug to plant in the controllers.
    pub bug: Option<String>,
}

impl Job {
    /// Returns the longest start-up time of the applications that the scenario describes.
    pub fn slowest_startup(&self) -> Duration {
        let applications = self.scenario.applications.values();
        let slowest = applications.map(|application| application.startup).max();
        slowest.unwrap_or_default().duration()
    }
}

/// A test of Trireme itself, which `simulation cluster` runs. The comments of the variants are its help text.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Suite {
    /// An application in the mesh and clients of the store, with faults of every type.
    Application,
    /// One of the controller workloads per seed, with faults of the leader.
    Controllers,
}
