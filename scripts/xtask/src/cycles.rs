//! Rejects large dependency cycles between the modules of a crate.
//!
//! The check compares sibling modules at every depth. A module depends on a sibling if it, or a module inside it,
//! refers to the sibling or to anything inside the sibling. A name that a common parent re-exports counts as a
//! reference to the module that defines it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};

use crate::modules::{self, Reference, Sources};

/// Maximum number of modules in a cycle. A recursive structure, such as values and expressions, needs a small cycle,
/// and a reader can still keep that many modules in mind.
const MAX_CYCLE_MODULES: usize = 4;

/// Maximum number of re-exports that are followed for one path. The limit ends the search if re-exports form a loop.
const MAX_REEXPORT_DEPTH: usize = 8;

/// The path of a module or an item, relative to the crate root.
type ItemPath<'a> = Vec<&'a str>;

/// The siblings on which each module depends.
type Dependencies<'a> = BTreeMap<ItemPath<'a>, BTreeSet<ItemPath<'a>>>;

pub fn check(root: &Path, manifest: &Path, findings: &mut Vec<String>) -> Result<()> {
    let directory = manifest
        .parent()
        .context("a manifest has no parent directory")?;
    let sources = modules::read_sources(directory)?;
    for cycle in large_cycles(&sources) {
        findings.push(format!(
            "{}: {} modules depend on each other in a cycle (the limit is {MAX_CYCLE_MODULES}): {}; move what they \
             share into a module of its own",
            crate::relative(root, directory),
            cycle.len(),
            cycle.join(", ")
        ));
    }
    Ok(())
}

/// Returns the modules of each strongly connected component that exceeds the limit.
fn large_cycles(sources: &Sources) -> BTreeSet<Vec<String>> {
    let mut cycles = BTreeSet::new();
    for root_file in ["lib.rs", "main.rs"] {
        let Some(text) = sources.get(root_file) else {
            continue;
        };
        let dependencies = ModuleTree::scan(sources, text).dependencies();
        let reachable: Dependencies = dependencies
            .keys()
            .map(|module| (module.clone(), reachable_from(module, &dependencies)))
            .collect();

        for (module, others) in &reachable {
            let cycle: Vec<String> = others
                .iter()
                .filter(|other| {
                    reachable
                        .get(*other)
                        .is_some_and(|back| back.contains(module))
                })
                .map(|other| other.join("::"))
                .collect();
            if cycle.len() > MAX_CYCLE_MODULES {
                cycles.insert(cycle);
            }
        }
    }
    cycles
}

/// Returns the direct and indirect dependencies of `start`.
fn reachable_from<'a>(
    start: &ItemPath<'a>,
    dependencies: &Dependencies<'a>,
) -> BTreeSet<ItemPath<'a>> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start.clone()];
    while let Some(module) = pending.pop() {
        for dependency in dependencies.get(&module).into_iter().flatten() {
            if reached.insert(dependency.clone()) {
                pending.push(dependency.clone());
            }
        }
    }
    reached
}

/// The modules of one library or binary, and the paths in them.
#[derive(Default)]
struct ModuleTree<'a> {
    modules: BTreeSet<ItemPath<'a>>,
    references: Vec<Reference<'a>>,
    /// Maps the path that each `use` declaration creates to the path that it imports.
    imports: BTreeMap<ItemPath<'a>, ItemPath<'a>>,
}

impl<'a> ModuleTree<'a> {
    fn scan(sources: &'a Sources, root_text: &'a str) -> ModuleTree<'a> {
        let mut tree = ModuleTree::default();
        let mut pending = vec![modules::scan(root_text, &[])];
        while let Some(scanned) = pending.pop() {
            for module in scanned.modules {
                if !module.inline
                    && let Some((_, text)) = module.file(sources)
                {
                    pending.push(modules::scan(text, &module.path));
                }
                tree.modules.insert(module.path);
            }
            tree.references.extend(scanned.references);
        }

        for import in tree
            .references
            .iter()
            .filter(|reference| reference.is_import)
        {
            let mut bound = import.module.clone();
            bound.push(import.name);
            tree.imports.insert(bound, import.target.clone());
        }
        tree
    }

    fn dependencies(&self) -> Dependencies<'a> {
        let mut dependencies = Dependencies::new();
        for reference in &self.references {
            let target = self.follow_reexports(reference);
            let segments = reference.module.iter().zip(&target);
            let shared = segments.take_while(|(own, other)| own == other).count();
            if let Some(module) = reference.module.get(..=shared)
                && let Some(sibling) = target.get(..=shared)
                && self.modules.contains(sibling)
            {
                dependencies
                    .entry(module.to_vec())
                    .or_default()
                    .insert(sibling.to_vec());
            }
        }
        dependencies
    }

    /// Returns the target of `reference` after following the imports of the modules that enclose the reference.
    fn follow_reexports(&self, reference: &Reference<'a>) -> ItemPath<'a> {
        let mut target = reference.target.clone();
        for _ in 0..MAX_REEXPORT_DEPTH {
            let Some(item) = (0..target.len()).find(|&end| !self.modules.contains(&target[..=end]))
            else {
                break;
            };
            match self.imports.get(&target[..=item]) {
                Some(origin) if reference.module.starts_with(&target[..item]) => {
                    target = [origin, &target[item + 1..]].concat();
                }
                _ => break,
            }
        }
        target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHAIN: &str =
        "mod a { use super::b::B; } mod b { use super::c::C; } mod c { use super::d::D; }
        mod d { use super::e::E; } pub use a::A;";

    /// Returns the cycles in a crate whose modules `a` to `e` form a chain, and in which `e` contains `last`.
    fn cycles_with(last: &str) -> Vec<String> {
        cycles_in(&[("lib.rs", &format!("{CHAIN} mod e;")), ("e.rs", last)])
    }

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        let sources = files
            .iter()
            .map(|&(path, text)| (path.to_owned(), text.to_owned()))
            .collect();
        large_cycles(&sources)
            .iter()
            .map(|cycle| cycle.join(" "))
            .collect()
    }

    #[test]
    fn rejects_a_cycle_of_five_modules() {
        for last in [
            "use crate::a::A;",
            "use crate::A;",
            "fn f() { super::a::g() }",
            "mod inner { use crate::{A as Renamed}; }",
        ] {
            assert_eq!(cycles_with(last), ["a b c d e"], "{last}");
        }
    }

    #[test]
    fn accepts_chains_smaller_cycles_and_tests() {
        for last in [
            "",
            "use crate::b::B;",
            "#[cfg(test)] mod tests { use crate::A; }",
            "use other::a::A;",
        ] {
            assert_eq!(cycles_with(last), [""; 0], "{last}");
        }
    }

    #[test]
    fn rejects_a_cycle_inside_a_module_of_a_binary() {
        let inner = format!("{CHAIN} mod e {{ use super::A; }}");
        assert_eq!(
            cycles_in(&[("main.rs", "mod x;"), ("x/mod.rs", &inner)]),
            ["x::a x::b x::c x::d x::e"]
        );
    }
}
