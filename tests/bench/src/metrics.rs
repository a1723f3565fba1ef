//! Figures as they are printed, with what is asked of them.

use std::time::Duration;

use serde_json::{Value, json};

/// A number, and what is asked of it.
pub struct Figure {
    what: String,
    value: f64,
    unit: &'static str,
    digits: usize,
    /// No more than this.
    limit: Option<f64>,
}

impl Figure {
    fn new(what: impl Into<String>, value: f64, unit: &'static str, digits: usize) -> Figure {
        Figure {
            what: what.into(),
            value,
            unit,
            digits,
            limit: None,
        }
    }

    pub fn time(what: impl Into<String>, time: Duration) -> Figure {
        Figure::new(what, time.as_secs_f64() * 1e3, "ms", 1)
    }

    /// One of microseconds.
    pub fn fine_time(what: impl Into<String>, time: Duration) -> Figure {
        Figure {
            digits: 3,
            ..Figure::time(what, time)
        }
    }

    #[allow(clippy::cast_precision_loss)]
    pub fn memory(what: impl Into<String>, bytes: u64) -> Figure {
        Figure::new(what, bytes as f64 / 1e6, "MB", 1)
    }

    pub fn count(what: impl Into<String>, count: u32) -> Figure {
        Figure::new(what, f64::from(count), "", 0)
    }

    /// The first to the second.
    pub fn ratio(what: impl Into<String>, first: Duration, second: Duration) -> Figure {
        Figure::new(what, first.as_secs_f64() / second.as_secs_f64(), "", 2)
    }

    /// In the figure's own unit.
    pub fn at_most(mut self, limit: f64) -> Figure {
        self.limit = Some(limit);
        self
    }

    fn holds(&self) -> Option<bool> {
        self.limit.map(|limit| self.value <= limit)
    }
}

pub fn print(figures: &[Figure], as_json: bool) {
    if as_json {
        println!("{:#}", values(figures));
        return;
    }
    for figure in figures {
        let verdict = match (figure.limit, figure.holds()) {
            (Some(limit), Some(true)) => format!("at most {limit}: holds"),
            (Some(limit), _) => format!("at most {limit}: MISSED"),
            _ => String::new(),
        };
        let line = format!(
            "{:<62} {:>9.*} {:<2}  {verdict}",
            figure.what, figure.digits, figure.value, figure.unit
        );
        println!("{}", line.trim_end());
    }
}

fn values(figures: &[Figure]) -> Value {
    let value = |figure: &Figure| {
        json!({
            "what": figure.what,
            "value": figure.value,
            "unit": figure.unit,
            "limit": figure.limit,
            "holds": figure.holds(),
        })
    };
    figures.iter().map(value).collect()
}
