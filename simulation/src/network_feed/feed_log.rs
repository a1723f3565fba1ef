//! Copies the log of the agents' feeds into the trace.
//!
//! A `Feed` recovers by itself from a view that has diverged and from a server that rejects the feed, so only its log
//! shows them. It logs the former as its only error, and the latter at the info level.

use std::fmt::Debug;

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::record::Record;

const FEED_MODULE: &str = "trireme_agent::network::feed";

/// Records the log until the guard is dropped.
pub fn subscribe(record: Record) -> DefaultGuard {
    let subscriber = tracing_subscriber::registry()
        .with(FeedLog { record })
        .with(Targets::new().with_target(FEED_MODULE, Level::DEBUG));
    tracing::subscriber::set_default(subscriber)
}

struct FeedLog {
    record: Record,
}

impl<S: Subscriber> Layer<S> for FeedLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut values = Vec::new();
        event.record(&mut |_: &Field, value: &dyn Debug| values.push(format!("{value:?}")));
        let message = values.join(": ");

        let record = &self.record;
        match *event.metadata().level() {
            Level::ERROR => record.violation(format_args!("no view diverges: {message}")),
            Level::INFO => record.violation(format_args!("agents use the feed: {message}")),
            _ => record.note("feed", message),
        }
    }
}
