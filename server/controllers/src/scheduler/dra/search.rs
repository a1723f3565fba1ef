//! Devices for all requests of a pod on one node: the first combination that holds, found by trying and going back.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use k8s_openapi::api::core::v1::Node;
use trireme_model::devices::RESULTS_MAX;

use super::Lack;
use super::inventory::{Draw, Inventory, Stock, Taken};
use super::wish::{Request, Wish};

/// Steps among the combinations of one node: enough for each choice of 8 among 16 devices, several times over.
const NODE_STEPS_MAX: u64 = 500_000;
/// Steps for one pod: enough to hold a selector against 20 devices on each of 5,000 nodes.
const POD_STEPS_MAX: u64 = 2_000_000;
/// Steps after which a plan begins no further search: controllers and pods without claims wait meanwhile.
const PLAN_STEPS_MAX: u64 = 10 * POD_STEPS_MAX;
/// Devices that one pod gets at once, which is how deep the search goes.
const PICKS_MAX: usize = 8 * RESULTS_MAX;

/// Kubernetes' words.
const CANNOT: &str = "cannot allocate all claims";

/// What one pod's searches may still do. A step is a look at a device, or a unit of an expression's cost.
pub(super) struct Effort {
    of_plan: Rc<Cell<u64>>,
    began_at: u64,
}

impl Effort {
    pub fn within(of_plan: Rc<Cell<u64>>) -> Effort {
        Effort {
            began_at: of_plan.get(),
            of_plan,
        }
    }

    fn spent(&self) -> u64 {
        self.of_plan.get() - self.began_at
    }

    /// Fails once all is spent.
    pub fn spend(&self, steps: u64) -> Result<(), Lack> {
        if self.began_at > PLAN_STEPS_MAX {
            return Err(Lack::general(
                "the search for devices is busy with the pods before it",
            ));
        }
        if self.spent() > POD_STEPS_MAX {
            return Err(Lack::general(
                "the search for devices was given up: simpler selectors or fewer constraints would help",
            ));
        }
        self.of_plan
            .set(self.of_plan.get() + steps.min(POD_STEPS_MAX));
        Ok(())
    }
}

/// A device for one wish of a request.
#[derive(Clone)]
pub(super) struct Pick {
    pub request: usize,
    pub wish: usize,
    pub device: usize,
    /// Of each capacity, where the device is shared.
    pub share: Vec<Draw>,
}

/// One way to satisfy a request: so many of these.
struct Choice {
    count: usize,
    among: Vec<Pick>,
}

struct Search<'a> {
    inventory: &'a Inventory,
    stock: &'a Stock,
    requests: &'a [Request],
    effort: &'a Effort,
    steps: u64,
    picks: Vec<Pick>,
    /// By the picks, from each account.
    drawn: BTreeMap<usize, i128>,
}

/// The picks are in the order of the requests.
pub(super) fn find(
    inventory: &Inventory,
    stock: &Stock,
    requests: &[Request],
    node: &Node,
    effort: &Effort,
) -> Result<Vec<Pick>, Lack> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    effort.spend(inventory.remote.len() as u64)?;
    let mut search = Search {
        inventory,
        stock,
        requests,
        effort,
        steps: 0,
        picks: Vec::new(),
        drawn: BTreeMap::new(),
    };
    let (devices, flaw) = (inventory.on(node), inventory.flaw_on(node));
    let choices = (0..requests.len()).map(|request| search.choices(request, &devices, flaw));
    let choices: Vec<Vec<Choice>> = choices.collect::<Result<_, _>>()?;
    match !search.is_crowded(&choices) && search.satisfy(&choices)? {
        true => Ok(search.picks),
        false => Err(Lack::here(
            CANNOT,
            "each request has free devices, but no choice of them meets all requests, constraints and counters",
        )),
    }
}

impl<'a> Search<'a> {
    fn wish(&self, pick: &Pick) -> &'a Wish {
        &self.requests[pick.request].wishes[pick.wish]
    }

    /// The ways in which a request could be satisfied, were it the only one.
    fn choices(
        &self,
        request: usize,
        devices: &[usize],
        flaw: Option<&str>,
    ) -> Result<Vec<Choice>, Lack> {
        let (mut choices, mut lacks) = (Vec::new(), Vec::new());
        for (number, wish) in self.requests[request].wishes.iter().enumerate() {
            self.effort.spend(devices.len() as u64)?;
            let (mut selected, mut tainted, mut among) = (0, 0, Vec::new());
            for &device in devices {
                let offer = &self.inventory.offers[device];
                if !wish.selects(device, offer, self.effort)? {
                    continue;
                }
                selected += 1;
                if !wish.tolerates(offer) {
                    tainted += 1;
                    continue;
                }
                let pick = wish.share(offer).map(|share| Pick {
                    request,
                    wish: number,
                    device,
                    share,
                });
                among.extend(pick.filter(|pick| self.draws(pick).is_some()));
            }
            // Nobody knows what all are while a pool is not whole.
            let count = wish
                .count()
                .unwrap_or(if flaw.is_some() { 0 } else { selected });
            if (1..=among.len().min(RESULTS_MAX)).contains(&count) {
                choices.push(Choice { count, among });
                continue;
            }
            let wants = wish.count().map_or("all".to_owned(), |it| it.to_string());
            lacks.push(format!(
                "{}: wants {wants}, free {} of {selected}",
                wish.title,
                among.len()
            ));
            lacks.extend((tainted > 0).then(|| format!("{tainted} tainted")));
            lacks.extend(
                (count > RESULTS_MAX).then(|| format!("a claim has {RESULTS_MAX} devices at most")),
            );
        }
        if choices.is_empty() {
            lacks.extend(flaw.map(str::to_owned));
            return Err(Lack::here(CANNOT, lacks.join("; ")));
        }
        Ok(choices)
    }

    /// Whether requests for the same devices want more than there are. The search would try them in every order.
    fn is_crowded(&self, choices: &[Vec<Choice>]) -> bool {
        let mut wanted: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
        for choices in choices {
            let takes_whole = |it: &Pick| {
                !self.wish(it).is_admin() && !self.inventory.offers[it.device].is_shared()
            };
            if let [only] = &choices[..]
                && only.among.iter().all(takes_whole)
            {
                *wanted
                    .entry(only.among.iter().map(|it| it.device).collect())
                    .or_default() += only.count;
            }
        }
        wanted.iter().any(|(devices, count)| *count > devices.len())
    }

    fn satisfy(&mut self, open: &[Vec<Choice>]) -> Result<bool, Lack> {
        let Some((choices, rest)) = open.split_first() else {
            return Ok(true);
        };
        let claim = self.requests[self.requests.len() - open.len()].claim;
        let has = self
            .picks
            .iter()
            .filter(|it| self.requests[it.request].claim == claim)
            .count();
        for choice in choices.iter().filter(|it| has + it.count <= RESULTS_MAX) {
            if self.choose(choice.count, &choice.among, rest)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes `count` more of these devices, in their order, such that the other requests can be satisfied, too.
    fn choose(&mut self, count: usize, among: &[Pick], rest: &[Vec<Choice>]) -> Result<bool, Lack> {
        if count == 0 {
            return self.satisfy(rest);
        }
        for (index, pick) in among.iter().enumerate().take(among.len() + 1 - count) {
            self.step(pick)?;
            let Some(draws) = self.draws(pick).filter(|_| self.agrees(pick)) else {
                continue;
            };
            self.book(&draws, 1);
            self.picks.push(pick.clone());
            if self.choose(count - 1, &among[index + 1..], rest)? {
                return Ok(true);
            }
            self.picks.pop();
            self.book(&draws, -1);
        }
        Ok(false)
    }

    /// Counts a try, which looks at all devices that were picked before.
    fn step(&mut self, pick: &Pick) -> Result<(), Lack> {
        let accounts = pick.share.len() + self.inventory.offers[pick.device].counters.len();
        let steps =
            (1 + accounts + self.picks.len() * self.wish(pick).constraints.len().max(1)) as u64;
        self.steps += steps;
        if self.picks.len() == PICKS_MAX {
            return Err(Lack::here(
                CANNOT,
                format!("a pod gets {PICKS_MAX} devices at most"),
            ));
        }
        if self.steps > NODE_STEPS_MAX {
            return Err(Lack::here(
                "timed out trying to allocate devices",
                "there are too many combinations to try",
            ));
        }
        self.effort.spend(steps)
    }

    fn book(&mut self, draws: &[Draw], sign: i128) {
        for (account, amount) in draws {
            *self.drawn.entry(*account).or_default() += sign * amount.nanos();
        }
    }

    /// What a further pick takes from accounts; `None` where the device is not to be had.
    fn draws(&self, pick: &Pick) -> Option<Vec<Draw>> {
        let offer = &self.inventory.offers[pick.device];
        let mut same = self.picks.iter().filter(|it| it.device == pick.device);
        let claim = |it: &Pick| self.requests[it.request].claim;
        if !offer.is_shared() && same.clone().any(|it| claim(it) == claim(pick)) {
            return None;
        }
        if self.wish(pick).is_admin() {
            return Some(Vec::new());
        }
        let taken = self.stock.taken[pick.device];
        let is_in_use = taken != Taken::No || same.any(|it| !self.wish(it).is_admin());
        if taken == Taken::Whole || is_in_use && !offer.is_shared() {
            return None;
        }
        let counters = offer.counters.iter().filter(|_| !is_in_use);
        let draws: Vec<Draw> = counters.chain(&pick.share).copied().collect();
        let is_covered = |(account, amount): &Draw| {
            amount.nanos() <= self.stock.left[*account] - self.drawn.get(account).unwrap_or(&0)
        };
        draws.iter().all(is_covered).then_some(draws)
    }

    /// Whether the constraints of its claim allow a device beside those that were picked.
    fn agrees(&self, pick: &Pick) -> bool {
        let claim = self.requests[pick.request].claim;
        self.wish(pick)
            .constraints
            .iter()
            .all(|(number, constraint)| {
                let name = constraint
                    .match_attribute
                    .as_ref()
                    .or(constraint.distinct_attribute.as_ref());
                let value = |it: &Pick| self.inventory.offers[it.device].traits().attribute(name?);
                let mut bound = self.picks.iter().filter(|it| {
                    self.requests[it.request].claim == claim
                        && self
                            .wish(it)
                            .constraints
                            .iter()
                            .any(|(other, _)| other == number)
                });
                let own = value(pick);
                own.is_some()
                    && bound.all(|it| (value(it) == own) == constraint.match_attribute.is_some())
            })
    }
}
