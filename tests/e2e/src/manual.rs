//! Extracts the commands from a manual page. Each `sh` block starts with a comment that names the machines to run it
//! on.

use std::path::Path;

use anyhow::{Context, Result, ensure};

pub struct Page {
    /// The title and command blocks of each section.
    sections: Vec<(String, Vec<Block>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The machines on which these commands must run. They are listed in the shell comment on the first line of the
    /// code block.
    pub machines: Vec<String>,
    pub script: String,
}

impl Page {
    pub fn read(name: &str, machines: &[&str]) -> Result<Page> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../docs")
            .join(name);
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let mut parts = vec![(String::new(), Vec::new())];
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if let Some(title) = line.strip_prefix('#') {
                parts.push((title.trim_matches(['#', ' ']).to_owned(), Vec::new()));
            } else if line == "```sh" {
                let block_lines: Vec<&str> =
                    lines.by_ref().take_while(|line| *line != "```").collect();
                let first = block_lines.first().copied().unwrap_or_default();
                let words = first.split(|one: char| !one.is_alphanumeric());
                let machines: Vec<String> = words
                    .filter(|word| machines.contains(word))
                    .map(str::to_owned)
                    .collect();
                ensure!(
                    first.starts_with("# on ") && !machines.is_empty(),
                    "{name}: block does not start with `# on MACHINE`: {first:?}"
                );
                let block = Block {
                    machines,
                    script: block_lines[1..].join("\n"),
                };
                parts
                    .last_mut()
                    .context("block is outside any section")?
                    .1
                    .push(block);
            }
        }
        Ok(Page { sections: parts })
    }

    /// Returns the command blocks of one section.
    pub fn section(&self, title: &str) -> Result<Vec<Block>> {
        let found = self
            .sections
            .iter()
            .find(|(candidate, _)| candidate == title);
        let (_, blocks) = found.with_context(|| format!("section {title:?} not found"))?;
        ensure!(!blocks.is_empty(), "section {title:?} has no commands");
        Ok(blocks.clone())
    }
}
