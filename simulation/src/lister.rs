//! The paginated lists of a simulated informer. It may send a continue token to any server, sometimes after the token
//! has expired.

use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use trireme_check::listing::{Listing, Page};
use trireme_check::watch::View;

use crate::collection::{self, Collection};
use crate::connection::{Connection, REQUEST_TIMEOUT, request};
use crate::watcher::WatchClient;

/// Page sizes to choose from. 0 means no limit.
const LIMITS: [usize; 5] = [0, 0, 2, 5, 20];
/// Interval at which the client, while it pauses between pages, checks whether the simulation is ending.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive failures after which a list is abandoned.
const MAX_FAILURES: u32 = 5;

/// The API server's response to one request of a paginated list. `Page` holds the items and the continue token for the
/// next page. `Expired` stands for 410 Gone, and holds the token that the server offers in place of the expired one.
enum ListResponse {
    Page(Page, Option<String>),
    Expired(Option<String>),
}

fn page(collection: &Collection, body: &Value) -> Option<ListResponse> {
    let token = body["metadata"]["continue"].as_str();
    let token = token.filter(|token| !token.is_empty()).map(str::to_owned);
    if body["code"] == 410 {
        return Some(ListResponse::Expired(token));
    }
    let mut items = Vec::new();
    for item in body["items"].as_array()? {
        items.push((collection.key(item)?, collection::value(item)?));
    }
    let page = Page {
        revision: collection::revision(body)?,
        items,
        more: token.is_some(),
        after_expiry: false,
    };
    Some(ListResponse::Page(page, token))
}

impl WatchClient {
    /// Lists all objects and returns them with their revision, or `None` if no complete, consistent list was
    /// obtained. `server` is the first server to query, and is updated to the last one used.
    pub async fn list(
        &self,
        connection: &mut Connection,
        server: &mut u64,
        random: &mut ChaCha8Rng,
    ) -> Option<View> {
        let name = self.name();
        let record = &self.shared.record;
        let mut listing = Listing {
            name: name.clone(),
            prefix: self.collection.selected_prefix.to_owned(),
            limit: LIMITS[random.random_range(0..LIMITS.len())],
            pages: Vec::new(),
        };
        let limit = listing.limit;
        record.note(&name, format_args!("lists with limit {limit}"));

        let mut token: Option<String> = None;
        let mut expired = false;
        let mut failures = 0;
        let complete = loop {
            let from = token.as_deref().unwrap_or_default();
            let path = format!("{}limit={limit}&continue={from}", self.collection.path);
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
                    record.recorded().expired += 1;
                    record.note(&name, "continue token expired");
                    if token.is_none() || next.is_none() {
                        record.violation(format_args!(
                            "{name}: invalid 410 Gone response: the request had token {token:?} and the response has {next:?}"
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
                    *server = 1 + *server % self.shared.servers;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        };

        let of_one_revision = complete && listing.pages.iter().all(|page| !page.after_expiry);
        let items = listing.pages.iter().flat_map(|page| page.items.clone());
        let found = of_one_revision.then(|| View {
            revision: listing.pages[0].revision,
            state: items.collect(),
        });
        record.recorded().listings.push(listing);
        found.filter(|view| view.revision > 0)
    }

    /// Pauses between two pages, occasionally long enough for the continue token to expire.
    async fn pause_between_pages(&self, random: &mut ChaCha8Rng) {
        let pause = if random.random_bool(0.1) {
            self.shared.history.mul_f64(random.random_range(0.0..2.0))
        } else {
            Duration::from_millis(random.random_range(0..20))
        };
        let end = async {
            while !self.is_ending() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // Return when the pause is over or the simulation is ending.
        tokio::time::timeout(pause, end).await.ok();
    }
}
