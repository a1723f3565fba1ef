use super::*;

const INTERVAL_MS: u64 = 1_000;
const FAILING: usize = 0;

/// A handwritten history of a cluster with three hosts, in which only one reason is enforced.
struct History {
    reason: Reason,
    settings: Settings,
    steps: Vec<Step>,
    sweeps: u64,
}

impl History {
    fn new(reason: Reason) -> History {
        let traffic = MinimumTraffic {
            hosts: 3,
            requests: 2,
        };
        let settings = Settings {
            hosts: 3,
            enforced: [reason].into(),
            split_local_origin_errors: reason.name().contains("local_origin"),
            consecutive_5xx: 2,
            consecutive_gateway_failure: 2,
            consecutive_local_origin_failure: 2,
            success_rate_traffic: traffic,
            success_rate_stdev_factor: 1_000,
            failure_percentage_traffic: traffic,
            failure_percentage_threshold: 85,
            interval_ms: INTERVAL_MS,
            base_ejection_ms: 1_500,
            max_ejection_ms: 10_000,
            max_jitter_ms: 0,
            max_ejection_percent: 100,
            always_eject_one_host: false,
        };
        History {
            reason,
            settings,
            steps: Vec::new(),
            sweeps: 0,
        }
    }

    /// Appends an event that leaves the state of the proxy unchanged.
    fn push(&mut self, event: Event, at_ms: u64) -> &mut History {
        let last = self.steps.last().cloned();
        let (ejected, ejections) = last.map(|it| (it.ejected, it.ejections)).unzip();
        self.steps.push(Step {
            event,
            from_ms: at_ms,
            to_ms: at_ms,
            ejected: ejected.unwrap_or_default(),
            ejections: ejections.unwrap_or_default(),
        });
        self
    }

    fn request(&mut self, host: usize, result: HostResult) -> &mut History {
        let at_ms = self.sweeps * INTERVAL_MS + 100;
        self.push(Event::Request { host, result }, at_ms)
    }

    fn sweep(&mut self) -> &mut History {
        self.sweeps += 1;
        self.push(Event::Sweep, self.sweeps * INTERVAL_MS)
    }

    /// Appends events up to the one at which the host `FAILING` must be ejected.
    fn fail(&mut self) -> &mut History {
        let failure = match self.settings.split_local_origin_errors {
            true => HostResult::Refused,
            false => HostResult::Status(503),
        };
        for _ in 0..2 {
            self.request(1, HostResult::Status(200))
                .request(2, HostResult::Status(404))
                .request(FAILING, failure);
        }
        if !self.reason.name().starts_with("consecutive") {
            self.sweep();
        }
        self
    }

    /// Records that the proxy ejected `host` in the last step.
    fn ejects(&mut self, host: usize) -> &mut History {
        let step = self.steps.last_mut().unwrap();
        step.ejected.insert(host);
        *step.ejections.entry(self.reason).or_default() += 1;
        self
    }

    /// Records that the proxy returned all hosts in the last step.
    fn returns(&mut self) -> &mut History {
        self.steps.last_mut().unwrap().ejected.clear();
        self
    }

    fn check(&self) -> Result<BTreeMap<Reason, u64>, Violation> {
        check(&self.settings, &self.steps)
    }
}

/// Asserts that, for every reason, the history that `$script` writes has a violation that matches `$violation`.
macro_rules! assert_violates {
    ($script:expr, $violation:pat) => {
        let script: fn(&mut History) -> &mut History = $script;
        for reason in Reason::ALL {
            let verdict = script(&mut History::new(reason)).check();
            assert!(
                matches!(verdict, Err($violation)),
                "{reason:?}: {verdict:?}"
            );
        }
    };
}

#[test]
fn timely_ejection_and_return_pass_and_are_counted() {
    for reason in Reason::ALL {
        let mut history = History::new(reason);
        history.fail().ejects(FAILING).sweep();
        assert_eq!(history.check(), Ok(BTreeMap::new()));
        assert_eq!(history.sweep().returns().check(), Ok([(reason, 1)].into()));
    }
}

#[test]
fn failing_host_must_be_ejected() {
    assert_violates!(|it| it.fail(), Violation::NotEjected { host: FAILING, .. });
}

#[test]
fn healthy_host_must_not_be_ejected() {
    assert_violates!(
        |it| it.fail().ejects(FAILING).ejects(1),
        Violation::EjectedWithoutCause { host: 1, .. }
    );
}

#[test]
fn host_below_the_threshold_must_not_be_ejected() {
    assert_violates!(
        |it| it.request(1, HostResult::Refused).sweep().ejects(1),
        Violation::EjectedWithoutCause { host: 1, .. }
    );
}

#[test]
fn host_must_not_return_early() {
    assert_violates!(
        |it| it.fail().ejects(FAILING).sweep().returns(),
        Violation::ReturnedEarly { .. }
    );
}

#[test]
fn host_must_not_return_late() {
    assert_violates!(
        |it| it.fail().ejects(FAILING).sweep().sweep(),
        Violation::Overdue { .. }
    );
}

#[test]
fn second_ejection_must_last_longer() {
    assert_violates!(
        |it| {
            it.fail().ejects(FAILING).sweep().sweep().returns();
            it.fail().ejects(FAILING).sweep().sweep().returns()
        },
        Violation::ReturnedEarly { at_ms: 4_000.., .. }
    );
}

#[test]
fn ejected_host_must_receive_no_requests() {
    assert_violates!(
        |it| it
            .fail()
            .ejects(FAILING)
            .request(FAILING, HostResult::Reset),
        Violation::RequestToEjectedHost { .. }
    );
}

#[test]
fn returned_host_must_receive_requests() {
    assert_violates!(
        |it| {
            it.fail().ejects(FAILING).sweep().sweep().returns();
            for number in 0..7 {
                it.request(1 + number % 2, HostResult::Status(200));
            }
            it
        },
        Violation::Skipped { host: FAILING, .. }
    );
}

#[test]
fn ejection_must_be_counted_under_its_reason() {
    assert_violates!(
        |it| {
            it.fail().ejects(FAILING);
            it.steps.last_mut().unwrap().ejections.clear();
            it
        },
        Violation::WrongReason { .. }
    );
}

#[test]
fn sweep_must_run_every_interval() {
    assert_violates!(
        |it| it.sweep().push(Event::Sweep, 3 * INTERVAL_MS),
        Violation::SweepOffSchedule { .. }
    );
}

#[test]
fn max_ejection_percent_must_prevent_an_ejection() {
    assert_violates!(
        |it| {
            it.settings.max_ejection_percent = 33;
            it.fail().ejects(FAILING)
        },
        Violation::EjectedWithoutCause { host: FAILING, .. }
    );
}
