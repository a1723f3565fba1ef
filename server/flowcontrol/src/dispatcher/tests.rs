use std::collections::BTreeSet;

use super::*;
use crate::rules::{ResourceRule, Rule, Subject, Target};

const SEEDS: u64 = 200;
const QUEUED: Response = Response::Queue {
    queues: 64,
    hand: 6,
    length: 50,
};

/// Numbers that follow from a seed.
struct Draws(u64);

impl Draws {
    fn below(&mut self, limit: usize) -> usize {
        self.0 += 1;
        (flow_number("draw", &self.0.to_string()) % limit as u64) as usize
    }
}

fn level(name: &str, nominal: u64, lendable_percent: u64, response: Response) -> LevelSpec {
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

/// For the members of a group that has the level's name; each user is a flow.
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

fn fairness(seats: u64, levels: Vec<LevelSpec>) -> Fairness {
    let mut fairness = Fairness::new(seats);
    // The last resort needs a seat of its own; these tests count without it.
    let mut levels = levels;
    levels.push(level(CATCH_ALL, 0, 0, Response::Reject));
    assert_eq!(fairness.configure(configuration(levels), 0), []);
    fairness
}

fn ask(fairness: &mut Fairness, group: &str, user: &str, width: u64, now_us: u64) -> Turn {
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
    fairness.arrive(&request, width, now_us).turn
}

/// Requests of a level.
fn requests(fairness: &Fairness, level: usize, state: State) -> impl Iterator<Item = &Place> {
    let places = fairness.places.iter();
    places.filter(move |place| place.state == state && fairness.flows[place.flow].level == level)
}

/// What holds after each step.
fn check(fairness: &Fairness, seed: u64) {
    let unclaimed = fairness.unclaimed();
    for (index, level) in fairness.levels.iter().enumerate() {
        let running = requests(fairness, index, State::Running);
        let seats: u64 = running.map(|place| place.width).sum();
        assert_eq!(level.seats, seats, "seed {seed}: seats of {level:?}");
        let waiting = requests(fairness, index, State::Waiting).count();
        assert_eq!(level.waiting, waiting, "seed {seed}");
        // Nobody waits beside an empty seat.
        assert!(
            level.waiting == 0 || !level.has_room(unclaimed),
            "seed {seed}: {unclaimed} seats are free while {level:?} waits"
        );
    }
}

#[test]
fn no_seat_is_lost_or_empty_whenever_requests_go() {
    for seed in 0..SEEDS {
        let mut draws = Draws(seed << 32);
        let levels = |draws: &mut Draws| {
            let mut levels = vec![
                level("a", 1 + draws.below(50) as u64, 90, QUEUED),
                level("b", draws.below(20) as u64, 0, QUEUED),
                level("exempt", 0, 0, Response::Exempt),
            ];
            // One that comes and goes, with whoever is in it.
            if draws.below(2) == 0 {
                levels.push(level("c", 5, 50, QUEUED));
            }
            levels
        };
        let mut fairness = fairness(1 + draws.below(30) as u64, levels(&mut draws));
        let mut now_us = 0;
        let mut waiting = BTreeSet::new();
        let mut running = BTreeSet::new();
        for _ in 0..400 {
            now_us += draws.below(3000) as u64;
            let begun = match draws.below(20) {
                0 => {
                    let levels = levels(&mut draws);
                    fairness.configure(configuration(levels), now_us)
                }
                1..=12 => {
                    let group = ["a", "b", "c", "exempt", "nobody"][draws.below(5)];
                    let user = format!("user-{}", draws.below(4));
                    let width = 1 + draws.below(12) as u64;
                    match ask(&mut fairness, group, &user, width, now_us) {
                        Turn::Begins(ticket) => assert!(running.insert(ticket.number())),
                        Turn::Waits(ticket) => assert!(waiting.insert(ticket.number())),
                        Turn::Refused { .. } => {}
                    }
                    Vec::new()
                }
                _ => {
                    // Whoever it is, waiting or not.
                    let all: Vec<usize> = waiting.union(&running).copied().collect();
                    let Some(number) = all.get(draws.below(all.len().max(1))) else {
                        continue;
                    };
                    waiting.remove(number);
                    running.remove(number);
                    fairness.leave(Ticket(*number), now_us)
                }
            };
            for ticket in begun {
                assert!(waiting.remove(&ticket.number()), "seed {seed}");
                running.insert(ticket.number());
            }
            for number in &waiting {
                assert!(!fairness.has_begun(Ticket(*number)), "seed {seed}");
            }
            check(&fairness, seed);
        }
        while let Some(number) = running.pop_first().or_else(|| waiting.pop_first()) {
            for ticket in fairness.leave(Ticket(number), now_us) {
                assert!(waiting.remove(&ticket.number()), "seed {seed}");
                running.insert(ticket.number());
            }
            check(&fairness, seed);
        }
        assert!(fairness.levels.iter().all(Level::is_idle), "seed {seed}");
        assert_eq!(fairness.free.len(), fairness.places.len(), "seed {seed}");
    }
}

/// A client that always has hundreds of requests waiting, beside one that sends the next when the last is answered.
#[test]
fn a_flood_leaves_room_for_all_others() {
    for seed in 0..SEEDS {
        let mut draws = Draws(seed << 32);
        let seats = 1 + draws.below(20) as u64;
        let mut fairness = fairness(seats, vec![level("a", 10, 0, QUEUED)]);
        let longest_us = 1 + draws.below(100_000);
        let quiet = format!("quiet-{seed}");
        let mut now_us = 0;
        // By their ends.
        let mut running: BTreeSet<(u64, usize)> = BTreeSet::new();
        let mut own: Option<usize> = None;
        let (mut answered, mut others) = (0, 0);
        while answered < 50 {
            let mut begun = Vec::new();
            loop {
                match ask(&mut fairness, "a", "flood", 1, now_us) {
                    Turn::Begins(ticket) => begun.push(ticket),
                    Turn::Waits(_) => {}
                    Turn::Refused { .. } => break,
                }
            }
            if own.is_none() {
                others = 0;
                match ask(&mut fairness, "a", &quiet, 1, now_us) {
                    Turn::Begins(ticket) => {
                        own = Some(ticket.number());
                        begun.push(ticket);
                    }
                    Turn::Waits(ticket) => own = Some(ticket.number()),
                    Turn::Refused { .. } => panic!("seed {seed}: a quiet client is refused"),
                }
            }
            if let Some((end_us, number)) = running.pop_first() {
                now_us = now_us.max(end_us);
                if own == Some(number) {
                    own = None;
                    answered += 1;
                }
                begun.extend(fairness.leave(Ticket(number), now_us));
            }
            for ticket in begun {
                let end_us = now_us + draws.below(longest_us) as u64;
                running.insert((end_us, ticket.number()));
                others += 1;
            }
            let waits = own.is_some_and(|number| !fairness.has_begun(Ticket(number)));
            // In one queue for all it would wait for three hundred.
            assert!(!waits || others < 100, "seed {seed}: {others} came first");
        }
    }
}

#[test]
fn seats_are_lent_and_come_back_first() {
    let levels = vec![level("a", 10, 50, QUEUED), level("b", 10, 50, QUEUED)];
    let mut fairness = fairness(20, levels);
    let mut begun = Vec::new();
    for _ in 0..30 {
        if let Turn::Begins(ticket) = ask(&mut fairness, "a", "u", 1, 0) {
            begun.push(ticket);
        }
    }
    // Its own ten, and what the other lends.
    assert_eq!(begun.len(), 15);
    for _ in 0..5 {
        let turn = ask(&mut fairness, "b", "v", 1, 1);
        assert!(matches!(turn, Turn::Begins(_)), "{turn:?}");
    }
    let Turn::Waits(late) = ask(&mut fairness, "b", "v", 1, 2) else {
        panic!("all seats are taken");
    };
    // It has less of its own than the one that has borrowed.
    assert_eq!(fairness.leave(begun[0], 3), [late]);
}

#[test]
fn levels_that_do_not_queue_refuse_or_never_do() {
    let levels = vec![
        level("a", 1, 0, Response::Reject),
        level("exempt", 0, 0, Response::Exempt),
    ];
    let mut fairness = fairness(2, levels);
    for _ in 0..50 {
        let turn = ask(&mut fairness, "exempt", "u", 10, 0);
        assert!(matches!(turn, Turn::Begins(_)), "{turn:?}");
    }
    for expected in [true, true, false] {
        let turn = ask(&mut fairness, "a", "u", 1, 0);
        assert_eq!(matches!(turn, Turn::Begins(_)), expected, "{turn:?}");
    }
    let refused = Turn::Refused {
        retry_after_seconds: 1,
    };
    assert_eq!(ask(&mut fairness, "a", "u", 1, 0), refused);
    // Who goes on asking is asked to stay away longer.
    let mut longest = 0;
    for second in 1..200 {
        for _ in 0..100 {
            if let Turn::Refused {
                retry_after_seconds,
            } = ask(&mut fairness, "a", "u", 1, second * 1_000_000)
            {
                longest = longest.max(retry_after_seconds);
            }
        }
    }
    assert_eq!(longest, 32);
}

#[test]
fn shares_are_seats_as_in_kubernetes() {
    // Its own levels, with the seats that kube-apiserver has by default.
    let levels = [
        ("exempt", 0, 0, Response::Exempt),
        ("system", 30, 33, QUEUED),
        ("node-high", 40, 25, QUEUED),
        ("leader-election", 10, 0, QUEUED),
        ("workload-high", 40, 50, QUEUED),
        ("workload-low", 100, 90, QUEUED),
        ("global-default", 20, 50, QUEUED),
        (CATCH_ALL, 5, 0, Response::Reject),
    ];
    let levels = levels.map(|(name, shares, lent, response)| level(name, shares, lent, response));
    let mut fairness = Fairness::new(600);
    fairness.configure(configuration(levels.to_vec()), 0);
    let seats = |name: &str| {
        let mut levels = fairness.levels();
        let level = levels.find(|level| level.name == name).unwrap();
        (level.nominal, level.lower, level.upper)
    };
    assert_eq!(seats("workload-low"), (245, 24, 845));
    assert_eq!(seats("global-default"), (49, 24, 649));
    assert_eq!(seats(CATCH_ALL), (13, 13, 613));
    assert_eq!(seats("exempt"), (0, 0, 600));
}
