//! A workload under every misfortune: the same deeds with a leader that dies after one write after the other, watches that
//! lag, lose, merge and repeat, and writes that arrive late. Whatever happens, the end is the same, and then nobody writes.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};
use trireme_reference_model::cluster::{Machines, Task, World};

use super::Tally;
use super::deed::{Deed, add_node};

/// Runs of a workload with a crash in each: their number decides how long a seed takes. After which writes it comes is another
/// matter with each seed, so that many seeds meet all.
const CRASHES: u64 = 10;
/// How often users try again what was refused.
const RETRY_S: i64 = 10;
/// After the end nobody may write for so long: longer than any timer of a cluster that is well.
const QUIET_S: i64 = 90;
/// Until everything is taken away: longer than anybody waits before trying again.
const LEAVE_S: i64 = 60;

/// Where users, nodes and the cluster keep their objects.
const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];

/// Looks at a moment and remembers what it has to; says what does not hold.
pub type Witness = Box<dyn FnMut(&World) -> Result<(), String>>;

/// The same witness for each run: what it remembers begins anew.
pub fn watch(
    look: impl FnMut(&World) -> Result<(), String> + Clone + 'static,
) -> Box<dyn Fn() -> Witness> {
    Box::new(move || -> Witness { Box::new(look.clone()) })
}

/// How long nobody does anything else after a deed.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// Steps of controllers, watches and nodes.
    pub steps: u64,
    /// With time to settle, and more.
    pub seconds: i64,
}

impl Pause {
    /// No time passes, and nothing settles.
    pub fn steps(steps: u64) -> Pause {
        Pause { steps, seconds: 0 }
    }

    pub fn seconds(seconds: i64) -> Pause {
        Pause { steps: 0, seconds }
    }
}

pub struct Workload {
    pub name: &'static str,
    /// Controllers that write something in every run of it.
    pub drives: &'static [&'static str],
    pub nodes: u64,
    pub cores: &'static str,
    /// What the pods of some applications do.
    pub tasks: Vec<(&'static str, Task)>,
    /// What is there before anything goes wrong.
    pub objects: Vec<Value>,
    pub deeds: Vec<(Deed, Pause)>,
    /// Until all that follows from the deeds has happened.
    pub patience_s: i64,
    /// Whether what a dead leader had sent may arrive late: then more may be away for a moment than any leader wanted.
    pub late_writes: bool,
    pub witness: Box<dyn Fn() -> Witness>,
    /// What there is in the end; or what is not as it has to be.
    pub end: Box<dyn Fn(&World) -> Result<String, String>>,
    /// Takes everything away again, and nothing of these kinds is left.
    pub last: Vec<Deed>,
    pub gone: Vec<&'static Kind>,
}

/// What goes wrong in every run of a workload.
#[derive(Debug)]
struct Manner {
    seed: u64,
    lost_per_mille: u64,
    repeated_per_mille: u64,
    merged_per_mille: u64,
}

struct Run {
    end: Result<String, String>,
    writes: u64,
}

/// Has the witness look at what has changed.
struct Eye {
    witness: Witness,
    seen: Option<u64>,
    broken: Result<(), String>,
}

impl Eye {
    fn look(&mut self, world: &World) {
        if self.broken.is_err() || self.seen == Some(world.changes()) {
            return;
        }
        self.seen = Some(world.changes());
        self.broken = (self.witness)(world).and_then(|()| {
            bound_once(world)
                .and_then(|()| not_overcommitted(world))
                .map_err(|error| error.to_string())
        });
    }
}

/// Users who do one thing after the other, and try again what was refused.
#[derive(Default)]
struct Users {
    refused: Vec<Deed>,
    mistaken: Option<String>,
}

impl Users {
    fn try_one(&mut self, deed: Deed, world: &mut World) {
        match deed.perform(world) {
            Ok(true) => {}
            Ok(false) => self.refused.push(deed),
            Err(why) => self.mistaken = Some(why),
        }
    }

    fn wait(&mut self, seconds: i64, world: &mut World, eye: &mut Eye) {
        let mut left = seconds;
        while left > 0 {
            for deed in std::mem::take(&mut self.refused) {
                self.try_one(deed, world);
                eye.look(world);
            }
            world.live(left.min(RETRY_S), |world| eye.look(world));
            left -= RETRY_S;
        }
    }
}

fn run(workload: &Workload, manner: &Manner, crash_after: Option<u64>, tally: &mut Tally) -> Run {
    let mut world = World::new(manner.seed);
    world.admits = true;
    world.stages = true;
    let tasks = workload.tasks.iter();
    let tasks = tasks.map(|(app, task)| ((*app).to_owned(), *task));
    world.machines = Some(Machines::new(tasks));
    world.lost_per_mille = manner.lost_per_mille;
    world.repeated_per_mille = manner.repeated_per_mille;
    world.merged_per_mille = manner.merged_per_mille;
    world.late_writes = workload.late_writes;
    for namespace in NAMESPACES {
        world.add_namespace(namespace);
    }
    for number in 1..=workload.nodes {
        add_node(&mut world, &format!("n{number}"), workload.cores);
    }
    let mut users = Users::default();
    let mut eye = Eye {
        witness: Box::new(|_| Ok(())),
        seen: None,
        broken: Ok(()),
    };
    for object in &workload.objects {
        users.try_one(Deed::Create(object.clone()), &mut world);
    }
    users.wait(2 * RETRY_S, &mut world, &mut eye);

    world.crash_after = crash_after;
    let before = world.writes;
    eye.witness = (workload.witness)();
    eye.seen = None;
    eye.look(&world);
    for (deed, pause) in &workload.deeds {
        users.try_one(deed.clone(), &mut world);
        eye.look(&world);
        for _ in 0..pause.steps {
            world.step();
            eye.look(&world);
        }
        users.wait(pause.seconds, &mut world, &mut eye);
    }
    users.wait(workload.patience_s, &mut world, &mut eye);
    let end = (workload.end)(&world);
    let rests = world.rests(QUIET_S).map_err(|error| error.to_string());
    for deed in &workload.last {
        users.try_one(deed.clone(), &mut world);
    }
    users.wait(LEAVE_S, &mut world, &mut eye);
    let writes = world.writes - before;

    let at = crash_after.map_or("no crash".to_owned(), |at| {
        format!("a crash after write {at}")
    });
    let name = workload.name;
    let mistaken = users.mistaken.map_or(Ok(()), Err);
    tally.hold(&format!("{name}: the deeds of users"), mistaken);
    tally.hold(&format!("{name} with {at}"), eye.broken);
    let reached = end.clone().map(drop);
    tally.hold(&format!("{name}: the end with {at}"), reached);
    let left = |kind: &&&Kind| !world.all(kind).is_empty();
    let left: Vec<&str> = workload
        .gone
        .iter()
        .filter(left)
        .map(|it| it.kind())
        .collect();
    let gone = match left.is_empty() && users.refused.is_empty() {
        true => Ok(()),
        false => Err(format!("{left:?} are left, and {:?} to do", users.refused)),
    };
    tally.hold(&format!("{name}: nothing stays behind with {at}"), gone);
    tally.hold(&format!("{name}: no write after the end with {at}"), rests);
    if crash_after.is_none() {
        let idle = |name: &&&str| !world.authors.contains_key(**name);
        let idle: Vec<&&str> = workload.drives.iter().filter(idle).collect();
        let driven = match idle.is_empty() {
            true => Ok(()),
            false => Err(format!("{idle:?} had nothing to do")),
        };
        tally.hold(&format!("{name}: its controllers are driven"), driven);
    }
    tally.count(&format!("{name}, {at}"), &world);
    Run { end, writes }
}

/// Runs the workload as it is, and again with crashes.
pub fn drive(workload: &Workload, random: &mut ChaCha8Rng, tally: &mut Tally) {
    let manner = Manner {
        seed: random.random(),
        lost_per_mille: random.random_range(0..=20),
        repeated_per_mille: random.random_range(0..=100),
        merged_per_mille: random.random_range(0..=100),
    };
    tally.note(&format!("{}: {manner:?}", workload.name));
    for (deed, pause) in &workload.deeds {
        tally.note(&format!("  {deed:?}, then {pause:?}"));
    }
    let without = run(workload, &manner, None, tally);
    let crashes = if tally.every_crash {
        u64::MAX
    } else if tally.is_search {
        4 * CRASHES
    } else {
        CRASHES
    };
    let stride = (without.writes / crashes).max(1);
    let mut write = random.random_range(1..=stride);
    while write <= without.writes && !tally.has_enough() {
        let crashed = run(workload, &manner, Some(write), tally);
        if let (Ok(one), Ok(other)) = (&without.end, &crashed.end) {
            let same = match one == other {
                true => Ok(()),
                false => Err(format!("{other} and not {one}")),
            };
            let property = format!("{}: the same end after write {write}", workload.name);
            tally.hold(&property, same);
        }
        write += stride;
    }
}
