//! A client that lists a collection with pagination. It may send a continue token to any server, sometimes after the
//! token has expired.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use trireme_check::listing::{Listing, Page};

use crate::collection::{self, Collection};
use crate::connection::{Connection, request};
use crate::record::Record;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Page sizes to choose from. 0 means no limit.
const LIMITS: [usize; 5] = [0, 0, 2, 5, 20];
/// Interval at which the client, while it pauses between pages, checks whether the simulation is ending.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive failures after which a list is abandoned.
const MAX_FAILURES: u32 = 5;

/// A simulated client that lists a collection page by page, together with the simulation settings and state that it
/// needs.
pub struct Lister<'a> {
    pub name: &'a str,
    pub collection: Collection,
    pub servers: u64,
    /// How long the servers retain history. A continue token that is older than this has expired.
    pub history: Duration,
    pub record: &'a Record,
    /// The store's final revision, which is set when the simulation is ending. It is `u64::MAX` until then. Once it is
    /// set, the client no longer pauses between the pages of a list.
    pub last_revision: &'a AtomicU64,
}

/// The API server's response to one request of a paginated list. `Page` holds the items and the continue token for the
/// next page. `Expired` stands for 410 Gone, and holds the token that the server offers in place of the expired one.
enum ListResponse {
    Page(Page, Option<String>),
    Expired(Option<String>),
}

fn page(collection: &Collection, body: &Value) -> Option<ListResponse> {
    let metadata = &body["metadata"];
    let token = metadata["continue"]
        .as_str()
        .filter(|token| !token.is_empty());
    let token = token.map(str::to_owned);
    if body["code"] == 410 {
        return Some(ListResponse::Expired(token));
    }
    let mut items = Vec::new();
    for item in body["items"].as_array()? {
        items.push((collection.key(item)?, collection::value(item)?));
    }
    let page = Page {
        revision: metadata["resourceVersion"].as_str()?.parse().ok()?,
        items,
        more: token.is_some(),
        after_expiry: false,
    };
    Some(ListResponse::Page(page, token))
}

impl Lister<'_> {
    /// Lists all objects and returns them with their revision, or `None` if no complete, consistent list was
    /// obtained. `server` is the first server to query, and is updated to the last one used.
    pub async fn list(
        &self,
        connection: &mut Connection,
        server: &mut u64,
        random: &mut ChaCha8Rng,
    ) -> Option<(u64, BTreeMap<String, u64>)> {
        let mut listing = Listing {
            name: self.name.to_owned(),
            prefix: self.collection.selected_prefix.to_owned(),
            limit: LIMITS[random.random_range(0..LIMITS.len())],
            pages: Vec::new(),
        };
        self.record.note(
            self.name,
            format_args!("lists with limit {}", listing.limit),
        );

        let mut token: Option<String> = None;
        let mut expired = false;
        let mut failures = 0;
        let complete = loop {
            let from = token.as_deref().unwrap_or_default();
            let path = format!(
                "{}limit={}&continue={from}",
                self.collection.path, listing.limit
            );
            let response = connection
                .send(*server, request("GET", &path, None), REQUEST_TIMEOUT)
                .await;
            let body = response
                .ok()
                .and_then(|(_, body)| serde_json::from_slice(&body).ok());
            match body.and_then(|body| page(&self.collection, &body)) {
                Some(ListResponse::Page(page, next)) => {
                    failures = 0;
                    listing.pages.push(Page {
                        after_expiry: std::mem::take(&mut expired),
                        ..page
                    });
                    let Some(next) = next else { break true };
                    token = Some(next);
                    self.pause_between_pages(random).await;
                }
                Some(ListResponse::Expired(next)) => {
                    self.record.lock().expired += 1;
                    self.record.note(self.name, "continue token expired");
                    if token.is_none() || next.is_none() {
                        self.record.violation(format_args!(
                            "{}: invalid 410 Gone response: the request had token {token:?} and the response has {next:?}",
                            self.name
                        ));
                        break false;
                    }
                    if random.random_bool(0.5) {
                        break false;
                    }
                    expired = true;
                    token = next;
                }
                // The request failed. Retry it on the next server, because a continue token is valid on any server.
                None => {
                    failures += 1;
                    if failures == MAX_FAILURES {
                        break false;
                    }
                    *server = 1 + *server % self.servers;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        };

        let of_one_revision = complete && listing.pages.iter().all(|page| !page.after_expiry);
        let found = of_one_revision.then(|| {
            let items = listing.pages.iter().flat_map(|page| page.items.clone());
            (listing.pages[0].revision, items.collect())
        });
        self.record.lock().listings.push(listing);
        found.filter(|(revision, _)| *revision > 0)
    }

    /// Pauses between two pages, occasionally long enough for the continue token to expire.
    async fn pause_between_pages(&self, random: &mut ChaCha8Rng) {
        let pause = if random.random_bool(0.1) {
            self.history.mul_f64(random.random_range(0.0..2.0))
        } else {
            Duration::from_millis(random.random_range(0..20))
        };
        let end = async {
            while self.last_revision.load(Ordering::Relaxed) == u64::MAX {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // Return when the pause is over or the simulation is ending.
        tokio::time::timeout(pause, end).await.ok();
    }
}
