//! Tests for the API Priority and Fairness dispatcher.

use std::collections::BTreeSet;

use super::*;
use crate::rules::{ResourceRule, Rule, Subject, Target};

const SEEDS: u64 = 200;
const QUEUED: LimitResponse = LimitResponse::Queue {
    queues: 64,
    hand: 6,
    length: 50,
};

/// A deterministic random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: usize) -> usize {
        self.0 += 1;
        (flow_hash("draw", &self.0.to_string()) % limit as u64) as usize
    }
}

fn level(name: &str, nominal: u64, lendable_percent: u64, response: LimitResponse) -> LevelSpec {
    LevelSpec {
        name: name.to_owned(),
        uid: format!("{name}-level"),
        shares: Shares {
            nominal,
            lendable_percent,
            borrowing_percent: None,
        },
        response,
    }
}

/// Returns a FlowSchema that assigns requests to `level` if they come from the user group of the same name. Each user
/// gets a separate flow.
fn schema(level: &str) -> Schema {
    let every = || vec!["*".to_owned()];
    Schema {
        name: level.to_owned(),
        uid: format!("{level}-schema"),
        level: level.to_owned(),
        precedence: 100,
        distinguisher: Distinguisher::User,
        rules: vec![Rule {
            subjects: vec![Subject::Group(level.to_owned())],
            resources: vec![ResourceRule {
                verbs: every(),
                groups: every(),
                resources: every(),
                namespaces: every(),
                cluster_scope: true,
            }],
            paths: Vec::new(),
        }],
    }
}

fn configuration(levels: Vec<LevelSpec>) -> Configuration {
    Configuration {
        schemas: levels.iter().map(|level| schema(&level.name)).collect(),
        levels,
    }
}

fn new_dispatcher(seats: u64, levels: Vec<LevelSpec>) -> Dispatcher {
    let mut dispatcher = Dispatcher::new(seats);
    // Give the catch-all level no shares, so that it does not affect the seat counts in these tests.
    let mut levels = levels;
    levels.push(level(CATCH_ALL, 0, 0, LimitResponse::Reject));
    assert_eq!(dispatcher.configure(configuration(levels), 0), []);
    dispatcher
}

fn send(
    dispatcher: &mut Dispatcher,
    group: &str,
    user: &str,
    width: u64,
    now_us: u64,
) -> Admission {
    let request = Request {
        user,
        groups: &[group.to_owned()],
        verb: "get",
        target: Target::Resource {
            group: "",
            resource: "pods",
            subresource: "",
            namespace: "default",
        },
    };
    dispatcher.arrive(&request, width, now_us).admission
}

/// Returns the requests of the priority level at index `level` that are in `state` (waiting or running).
fn requests(dispatcher: &Dispatcher, level: usize, state: State) -> impl Iterator<Item = &Slot> {
    let slots = dispatcher.slots.iter();
    slots.filter(move |slot| slot.state == state && dispatcher.flows[slot.flow].level == level)
}

/// Asserts the invariants that must hold after every step.
fn check(dispatcher: &Dispatcher, seed: u64) {
    let unclaimed = dispatcher.unclaimed();
    for (index, level) in dispatcher.levels.iter().enumerate() {
        let running = requests(dispatcher, index, State::Running);
        let seats: u64 = running.map(|slot| slot.width).sum();
        assert_eq!(level.seats, seats, "seed {seed}: seats of {level:?}");
        let waiting = requests(dispatcher, index, State::Waiting).count();
        assert_eq!(level.waiting, waiting, "seed {seed}");
        // No request may be queued while its level has a free seat.
        assert!(
            level.waiting == 0 || !level.has_free_seat(unclaimed),
            "seed {seed}: {unclaimed} seats are free while {level:?} waits"
        );
    }
}

#[test]
fn seats_are_never_leaked_or_left_idle() {
    for seed in 0..SEEDS {
        let mut rng = Rng(seed << 32);
        let levels = |rng: &mut Rng| {
            let mut levels = vec![
                level("a", 1 + rng.below(50) as u64, 90, QUEUED),
                level("b", rng.below(20) as u64, 0, QUEUED),
                level("exempt", 0, 0, LimitResponse::Exempt),
            ];
            // This level is added and removed at random, even while it has requests.
            if rng.below(2) == 0 {
                levels.push(level("c", 5, 50, QUEUED));
            }
            levels
        };

        let mut dispatcher = new_dispatcher(1 + rng.below(30) as u64, levels(&mut rng));
        let mut now_us = 0;
        let mut waiting = BTreeSet::new();
        let mut running = BTreeSet::new();
        for _ in 0..400 {
            now_us += rng.below(3000) as u64;
            let started = match rng.below(20) {
                0 => {
                    let levels = levels(&mut rng);
                    dispatcher.configure(configuration(levels), now_us)
                }
                1..=12 => {
                    let group = ["a", "b", "c", "exempt", "other"][rng.below(5)];
                    let user = format!("user-{}", rng.below(4));
                    let width = 1 + rng.below(12) as u64;
                    match send(&mut dispatcher, group, &user, width, now_us) {
                        Admission::Execute(ticket) => assert!(running.insert(ticket.number())),
                        Admission::Queued(ticket) => assert!(waiting.insert(ticket.number())),
                        Admission::Rejected { .. } => {}
                    }
                    Vec::new()
                }
                _ => {
                    // Finish a random request, whether queued or executing.
                    let all: Vec<usize> = waiting.union(&running).copied().collect();
                    let Some(number) = all.get(rng.below(all.len().max(1))) else {
                        continue;
                    };
                    waiting.remove(number);
                    running.remove(number);
                    dispatcher.finish(Ticket(*number), now_us)
                }
            };
            for ticket in started {
                assert!(waiting.remove(&ticket.number()), "seed {seed}");
                running.insert(ticket.number());
            }

            for number in &waiting {
                assert!(!dispatcher.is_executing(Ticket(*number)), "seed {seed}");
            }
            check(&dispatcher, seed);
        }

        while let Some(number) = running.pop_first().or_else(|| waiting.pop_first()) {
            for ticket in dispatcher.finish(Ticket(number), now_us) {
                assert!(waiting.remove(&ticket.number()), "seed {seed}");
                running.insert(ticket.number());
            }
            check(&dispatcher, seed);
        }
        assert!(dispatcher.levels.iter().all(Level::is_idle), "seed {seed}");
        assert_eq!(dispatcher.free.len(), dispatcher.slots.len(), "seed {seed}");
    }
}

/// Checks that a client that keeps hundreds of requests queued does not starve a second client that sends one request
/// at a time.
#[test]
fn flood_does_not_starve_other_flows() {
    for seed in 0..SEEDS {
        let mut rng = Rng(seed << 32);
        let seats = 1 + rng.below(20) as u64;
        let mut dispatcher = new_dispatcher(seats, vec![level("a", 10, 0, QUEUED)]);
        let longest_us = 1 + rng.below(100_000);
        let quiet = format!("quiet-{seed}");
        let mut now_us = 0;

        // Executing requests, ordered by finish time.
        let mut running: BTreeSet<(u64, usize)> = BTreeSet::new();
        let mut quiet_ticket: Option<usize> = None;
        let mut completed = 0;
        let mut others = 0;
        while completed < 50 {
            let mut started = Vec::new();
            loop {
                match send(&mut dispatcher, "a", "flood", 1, now_us) {
                    Admission::Execute(ticket) => started.push(ticket),
                    Admission::Queued(_) => {}
                    Admission::Rejected { .. } => break,
                }
            }

            if quiet_ticket.is_none() {
                others = 0;
                match send(&mut dispatcher, "a", &quiet, 1, now_us) {
                    Admission::Execute(ticket) => {
                        quiet_ticket = Some(ticket.number());
                        started.push(ticket);
                    }
                    Admission::Queued(ticket) => quiet_ticket = Some(ticket.number()),
                    Admission::Rejected { .. } => {
                        panic!("seed {seed}: the quiet client was rejected")
                    }
                }
            }

            if let Some((end_us, number)) = running.pop_first() {
                now_us = now_us.max(end_us);
                if quiet_ticket == Some(number) {
                    quiet_ticket = None;
                    completed += 1;
                }
                started.extend(dispatcher.finish(Ticket(number), now_us));
            }

            for ticket in started {
                let end_us = now_us + rng.below(longest_us) as u64;
                running.insert((end_us, ticket.number()));
                others += 1;
            }

            let waits = quiet_ticket.is_some_and(|number| !dispatcher.is_executing(Ticket(number)));
            // If all flows shared a single queue, the client that sends one request at a time would wait behind 300
            // requests.
            assert!(
                !waits || others < 100,
                "seed {seed}: {others} requests were served first"
            );
        }
    }
}

#[test]
fn lent_seats_are_reclaimed_first() {
    let levels = vec![level("a", 10, 50, QUEUED), level("b", 10, 50, QUEUED)];
    let mut dispatcher = new_dispatcher(20, levels);
    let mut started = Vec::new();
    for _ in 0..30 {
        if let Admission::Execute(ticket) = send(&mut dispatcher, "a", "u", 1, 0) {
            started.push(ticket);
        }
    }
    // Level `a` gets its own 10 seats and the 5 that `b` lends.
    assert_eq!(started.len(), 15);
    for _ in 0..5 {
        let admission = send(&mut dispatcher, "b", "v", 1, 1);
        assert!(matches!(admission, Admission::Execute(_)), "{admission:?}");
    }
    let Admission::Queued(late) = send(&mut dispatcher, "b", "v", 1, 2) else {
        panic!("expected the request to be queued, because all seats are taken");
    };
    // Level `b` uses fewer than its nominal seats, so it is served before level `a`, which has borrowed seats.
    assert_eq!(dispatcher.finish(started[0], 3), [late]);
}

#[test]
fn reject_levels_reject_and_exempt_levels_never_do() {
    let levels = vec![
        level("a", 1, 0, LimitResponse::Reject),
        level("exempt", 0, 0, LimitResponse::Exempt),
    ];
    let mut dispatcher = new_dispatcher(2, levels);
    for _ in 0..50 {
        let admission = send(&mut dispatcher, "exempt", "u", 10, 0);
        assert!(matches!(admission, Admission::Execute(_)), "{admission:?}");
    }

    for expected in [true, true, false] {
        let admission = send(&mut dispatcher, "a", "u", 1, 0);
        assert_eq!(
            matches!(admission, Admission::Execute(_)),
            expected,
            "{admission:?}"
        );
    }

    let rejected = Admission::Rejected {
        retry_after_seconds: 1,
    };
    assert_eq!(send(&mut dispatcher, "a", "u", 1, 0), rejected);

    // `Retry-After` grows while the client keeps being rejected.
    let mut longest = 0;
    for second in 1..200 {
        for _ in 0..100 {
            if let Admission::Rejected {
                retry_after_seconds,
            } = send(&mut dispatcher, "a", "u", 1, second * 1_000_000)
            {
                longest = longest.max(retry_after_seconds);
            }
        }
    }
    assert_eq!(longest, 32);
}

#[test]
fn seat_limits_match_kubernetes() {
    // Configure the default priority levels of Kubernetes, and use kube-apiserver's default concurrency limit.
    let levels = [
        ("exempt", 0, 0, LimitResponse::Exempt),
        ("system", 30, 33, QUEUED),
        ("node-high", 40, 25, QUEUED),
        ("leader-election", 10, 0, QUEUED),
        ("workload-high", 40, 50, QUEUED),
        ("workload-low", 100, 90, QUEUED),
        ("global-default", 20, 50, QUEUED),
        (CATCH_ALL, 5, 0, LimitResponse::Reject),
    ];
    let levels = levels.map(|(name, shares, lent, response)| level(name, shares, lent, response));
    let mut dispatcher = Dispatcher::new(600);
    dispatcher.configure(configuration(levels.to_vec()), 0);
    let seats = |name: &str| {
        let mut levels = dispatcher.levels();
        let level = levels.find(|level| level.name == name).unwrap();
        (level.nominal, level.lower, level.upper)
    };
    assert_eq!(seats("workload-low"), (245, 24, 845));
    assert_eq!(seats("global-default"), (49, 24, 649));
    assert_eq!(seats(CATCH_ALL), (13, 13, 613));
    assert_eq!(seats("exempt"), (0, 0, 600));
}
