//! Draws the events of one lane as bars along the time axis.

use std::fmt::{self, Formatter, Write};

use super::layout::{Columns, escape};
use crate::{Event, Lane, Timeline};

/// Bars that fit into no row overlap in the last one.
const MAX_ROWS: usize = 12;

pub(super) fn write_lane(
    f: &mut Formatter<'_>,
    columns: &Columns,
    timeline: &Timeline,
    lane: Lane,
) -> fmt::Result {
    let events: Vec<&Event> = timeline.events_in(lane).collect();
    let mut row_ends = Vec::new();
    let mut row_count = 1;
    let mut bars = String::new();
    for (index, event) in events.iter().enumerate() {
        let left = columns.percent(event.at);
        let right = match lane {
            // A leader's bar extends to the next change of the leader.
            Lane::Leadership => events
                .get(index + 1)
                .map_or(100.0, |next| columns.percent(next.at)),
            Lane::Faults | Lane::Pods => columns.percent(event.at + event.length),
        };

        // The label of a fault extends beyond its bar, towards the middle, so each fault has its own row.
        let row = match lane {
            Lane::Faults => index,
            Lane::Leadership | Lane::Pods => place_bar(&mut row_ends, left, right),
        };
        row_count = row_count.max(row + 1);
        let side = if left > 50.0 { "late" } else { "early" };
        let width = right - left;
        let at = event.at;
        let text = escape(&event.text);
        write!(
            bars,
            "<span class={side} style='left:{left:.2}%;width:{width:.2}%;--row:{row}' title='{at}: {text}'>{text}</span>"
        )?;
    }

    write!(
        f,
        "<div class='lane {lane:?}' style='--rows:{row_count}'>{bars}</div>"
    )
}

/// Places a bar in the first row that has space for it, and returns that row. `row_ends` has the right edge of the last
/// bar in each row.
fn place_bar(row_ends: &mut Vec<f64>, left: f64, right: f64) -> usize {
    let free_row = row_ends.iter().position(|end| *end <= left);
    let row = free_row.unwrap_or(row_ends.len().min(MAX_ROWS - 1));
    match row_ends.get_mut(row) {
        Some(end) => *end = right,
        None => row_ends.push(right),
    }
    row
}
