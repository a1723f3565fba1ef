//! Formats the scheduler's per-node results for a pod: a table of scores, and the rejected nodes grouped by reason.

use std::collections::BTreeMap;

use trireme_controllers::scheduler::{Explanation, NodeExplanation};

use crate::output::table;

/// Maximum number of node columns, so that the table fits a typical terminal.
const MAX_COLUMNS: usize = 5;
/// Maximum number of node names on one line of output. Further nodes are summarized as "and N more".
const MAX_NAMES: usize = 3;
/// Maximum number of output lines for the nodes that the scheduler rejected. If more lines would be needed, nodes with
/// the same rejection reason share a line even if their resource amounts differ. Each line then shows the amounts of
/// one node as an example.
const MAX_LINES: usize = 12;

/// Formats a table of each plugin's scores, with one column per node. The first column is the node that the pod is
/// assigned to, or would be assigned to next. The remaining columns are the other nodes with the highest scores.
pub fn scores(explanation: &Explanation) -> String {
    let assigned = explanation.node.as_ref().or(explanation.next.as_ref());
    let fitting = explanation
        .nodes
        .iter()
        .filter(|node| node.reasons.is_empty());
    let (mut shown, others): (Vec<&NodeExplanation>, Vec<&NodeExplanation>) =
        fitting.partition(|node| Some(&node.node) == assigned);
    shown.extend(others);
    shown.truncate(MAX_COLUMNS);
    let Some(first) = shown.first() else {
        return String::new();
    };
    let mut headings = vec!["SCORES", "WEIGHT"];
    headings.extend(shown.iter().map(|node| node.node.as_str()));
    let mut rows = Vec::new();
    for (number, plugin) in first.scores.iter().enumerate() {
        let mut row = vec![plugin.plugin.to_owned(), plugin.weight.to_string()];
        row.extend(
            shown
                .iter()
                .map(|node| node.scores[number].score.to_string()),
        );
        rows.push(row);
    }
    let mut total = vec!["total".to_owned(), String::new()];
    total.extend(shown.iter().map(|node| node.total.to_string()));
    rows.push(total);
    table(&headings, &rows)
}

/// Formats the reasons why a node was rejected, optionally with resource amounts.
fn rejection_reasons(node: &NodeExplanation, with_amounts: bool) -> String {
    let reasons = node.reasons.iter().map(|rejection| {
        // Kubernetes messages have the form "3 node(s) ...". No count is shown here, so drop the "node(s)" as well.
        let reason = rejection.reason.trim_start_matches("node(s) ");
        match rejection.detail.as_str() {
            detail if with_amounts && !detail.is_empty() => format!("{reason}: {detail}"),
            _ => reason.to_owned(),
        }
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Formats the nodes that were rejected for the pod, with their reasons, as indented lines.
pub fn rejections(explanation: &Explanation) -> String {
    let grouped = |with_amounts: bool| {
        let mut grouped: BTreeMap<String, Vec<&NodeExplanation>> = BTreeMap::new();
        let rejected = explanation.nodes.iter();
        for node in rejected.filter(|node| !node.reasons.is_empty()) {
            let reasons = rejection_reasons(node, with_amounts);
            grouped.entry(reasons).or_default().push(node);
        }
        grouped
    };
    let mut groups = grouped(true);
    let is_brief = groups.len() > MAX_LINES;
    if is_brief {
        groups = grouped(false);
    }
    let line = |(reasons_text, nodes): (&String, &Vec<&NodeExplanation>)| {
        let names: Vec<&str> = nodes.iter().map(|node| node.node.as_str()).collect();
        let example = match is_brief {
            true => format!(" (on {}: {})", names[0], rejection_reasons(nodes[0], true)),
            false => String::new(),
        };
        format!("  {}: {reasons_text}{example}\n", abbreviate_names(&names))
    };
    let mut lines: Vec<String> = groups.iter().map(line).collect();
    lines.sort();
    lines.concat()
}

fn abbreviate_names(names: &[&str]) -> String {
    let listed = names[..names.len().min(MAX_NAMES)].join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Formats the suggestions for making the pod schedulable, if there are any.
pub fn suggestions(explanation: &Explanation) -> String {
    let help = explanation.help.iter();
    let help: String = help.map(|line| format!("  {line}\n")).collect();
    match help.is_empty() {
        true => help,
        false => format!("Suggestions:\n{help}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_controllers::scheduler::{PluginScore, Reason};

    fn rejected_node(node: &str, free: &str) -> NodeExplanation {
        NodeExplanation {
            node: node.to_owned(),
            reasons: vec![Reason {
                plugin: "NodeResourcesFit",
                reason: "Insufficient cpu".to_owned(),
                detail: format!("requested 3, free {free} of 4"),
            }],
            scores: Vec::new(),
            total: 0,
        }
    }

    fn fitting(node: &str, score: i64) -> NodeExplanation {
        NodeExplanation {
            node: node.to_owned(),
            reasons: Vec::new(),
            scores: vec![PluginScore {
                plugin: "NodeAffinity",
                score,
                weight: 2,
            }],
            total: 2 * score,
        }
    }

    fn explanation(nodes: Vec<NodeExplanation>) -> Explanation {
        Explanation {
            pod: "default/web".to_owned(),
            node: Some("b".to_owned()),
            next: None,
            message: None,
            help: Vec::new(),
            nodes,
        }
    }

    #[test]
    fn assigned_node_is_listed_first() {
        let nodes = vec![fitting("a", 90), fitting("b", 80), rejected_node("c", "1")];
        let text = "SCORES        WEIGHT  b    a\nNodeAffinity  2       80   90\ntotal                 160  180\n";
        assert_eq!(scores(&explanation(nodes)), text);
    }

    #[test]
    fn nodes_with_same_reasons_share_a_line() {
        let of = |free: &dyn Fn(usize) -> usize| {
            let nodes = (0..40)
                .map(|number| rejected_node(&format!("n{number:02}"), &free(number).to_string()));
            rejections(&explanation(nodes.collect()))
        };
        assert_eq!(
            of(&|number| number % 2),
            "  n00, n02, n04 and 17 more: Insufficient cpu: requested 3, free 0 of 4\n  \
             n01, n03, n05 and 17 more: Insufficient cpu: requested 3, free 1 of 4\n"
        );
        assert_eq!(
            of(&|number| number),
            "  n00, n01, n02 and 37 more: Insufficient cpu (on n00: Insufficient cpu: requested 3, free 0 of 4)\n"
        );
    }
}
