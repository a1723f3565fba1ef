//! The building blocks of the page: escaped text, and columns of runs on a shared time axis.

use std::fmt::{self, Formatter};

use crate::Millis;
use crate::report::TitledRun;

/// The number of intervals between the labels of the time axis.
const AXIS_INTERVALS: u64 = 5;

/// Escapes text for HTML and XML elements, and for quoted attributes.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            '<' | '>' | '&' | '"' | '\'' => escaped += &format!("&#{};", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// The runs of a report, which the page shows side by side.
pub(super) struct Columns<'a> {
    pub(super) runs: Vec<TitledRun<'a>>,
    /// The length of the time axis, which is that of the longest run.
    pub(super) length_s: usize,
}

impl<'a> Columns<'a> {
    pub(super) fn new(runs: Vec<TitledRun<'a>>) -> Columns<'a> {
        let length_s = runs
            .iter()
            .map(|column| column.run.timeline.seconds.len())
            .fold(1, usize::max);
        Columns { runs, length_s }
    }

    /// Converts a time to a percentage of the time axis.
    pub(super) fn percent(&self, time: Millis) -> f64 {
        (time.0 as f64 / 10.0 / self.length_s as f64).min(100.0)
    }

    /// Writes a row with one cell for each run.
    pub(super) fn write_row(
        &self,
        f: &mut Formatter<'_>,
        write_cell: impl Fn(&mut Formatter<'_>, &TitledRun) -> fmt::Result,
    ) -> fmt::Result {
        write!(f, "<div class=runs>")?;
        for column in &self.runs {
            write!(f, "<div>")?;
            write_cell(f, column)?;
            write!(f, "</div>")?;
        }
        writeln!(f, "</div>")
    }

    pub(super) fn write_time_axis(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let interval_ms = Millis::from_secs(self.length_s as u64).0 / AXIS_INTERVALS;
        self.write_row(f, |f, _| {
            write!(f, "<div class=axis>")?;
            for tick in 0..=AXIS_INTERVALS {
                write!(f, "<small>{}</small>", Millis(tick * interval_ms))?;
            }
            write!(f, "</div>")
        })
    }
}
