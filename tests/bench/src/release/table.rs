//! Table and JSON output of the release benchmark.

use std::fmt::Write as _;

use serde_json::{Value, json};

/// Whether a lower or a higher value of a metric is a regression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegressionDirection {
    Less,
    More,
}

struct Row {
    name: String,
    worse: RegressionDirection,
    digits: usize,
    /// Measurements of the released and the current binary. Values at the same index were measured back to back.
    measured: [Vec<f64>; 2],
}

#[derive(Default)]
pub struct Report {
    rows: Vec<Row>,
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

fn median(values: &[f64]) -> f64 {
    let values = sorted(values.iter().copied());
    let low = (values.len() - 1) / 2;
    let high = values.len() / 2;
    f64::midpoint(values[low], values[high])
}

/// Relative difference below which a result is treated as noise. Even two runs of the same binary differ by at least
/// this much, depending on which server is the leader and on memory layout.
const NOISE_THRESHOLD: f64 = 0.02;

impl Row {
    /// Divides the current binary's result by the released binary's result for each benchmark round, and returns the
    /// ratios in ascending order.
    fn ratios(&self) -> Vec<f64> {
        let [old, new] = &self.measured;
        sorted(old.iter().zip(new).map(|(old, new)| new / old))
    }

    /// Returns true if the current binary is worse than the released binary, by more than the noise threshold, in three
    /// quarters of the rounds. That many rounds rarely agree by chance.
    fn is_regression(&self) -> bool {
        let ratios = self.ratios();
        let quarter = ratios.len() / 4;
        match self.worse {
            RegressionDirection::Less => ratios[ratios.len() - 1 - quarter] < 1.0 - NOISE_THRESHOLD,
            RegressionDirection::More => ratios[quarter] > 1.0 + NOISE_THRESHOLD,
        }
    }
}

impl Report {
    /// Adds a measurement of the released binary (`side` 0) or the current one (`side` 1).
    pub fn add(
        &mut self,
        name: &str,
        worse: RegressionDirection,
        digits: usize,
        side: usize,
        value: f64,
    ) {
        let existing = self.rows.iter().position(|row| row.name == name);
        let index = existing.unwrap_or_else(|| {
            self.rows.push(Row {
                name: name.to_owned(),
                worse,
                digits,
                measured: [Vec::new(), Vec::new()],
            });
            self.rows.len() - 1
        });
        self.rows[index].measured[side].push(value);
    }

    pub fn print(&self, as_json: bool) {
        if as_json {
            println!("{:#}", self.json());
        } else {
            print!("{}", self.text());
        }
    }

    fn text(&self) -> String {
        let width = self
            .rows
            .iter()
            .map(|row| row.name.len())
            .max()
            .unwrap_or(0);
        let mut text = format!(
            "{:<width$} {:>10} {:>10} {:>8}   min to max\n",
            "three servers each; medians", "old", "new", "new/old"
        );
        for row in &self.rows {
            let [old, new] = &row.measured;
            let ratios = row.ratios();
            let _ = writeln!(
                text,
                "{:<width$} {:>10.digits$} {:>10.digits$} {:>7.2}x   {:.2} to {:.2}{}",
                row.name,
                median(old),
                median(new),
                median(&ratios),
                ratios[0],
                ratios[ratios.len() - 1],
                if row.is_regression() { "  WORSE" } else { "" },
                digits = row.digits,
            );
        }
        text
    }

    fn json(&self) -> Value {
        let row = |row: &Row| {
            let [old, new] = &row.measured;
            json!({"name": row.name, "old": median(old), "new": median(new), "ratio": median(&row.ratios()),
                "ratios": row.ratios(), "worse": row.is_regression()})
        };
        self.rows.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regression_requires_most_rounds_to_agree() {
        let worse = |worse, ratios: [f64; 5]| {
            let mut report = Report::default();
            for ratio in ratios {
                report.add("it", worse, 0, 0, 100.0);
                report.add("it", worse, 0, 1, 100.0 * ratio);
            }
            report.rows[0].is_regression()
        };
        assert!(worse(RegressionDirection::More, [1.1, 0.9, 1.2, 1.1, 1.3]));
        assert!(!worse(
            RegressionDirection::More,
            [1.1, 0.9, 0.95, 1.1, 1.3]
        ));
        assert!(!worse(RegressionDirection::More, [1.01; 5]));
        assert!(!worse(RegressionDirection::Less, [1.1, 0.9, 1.2, 1.1, 1.3]));
        assert!(worse(RegressionDirection::Less, [0.8, 0.9, 1.2, 0.7, 0.95]));
    }
}
