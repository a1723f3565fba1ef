//! Runs the golden scripts (`*.script`) that are stored next to the controllers.

use std::path::{Path, PathBuf};

use trireme_reference_model::golden_script;

fn files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/control");
    let entries = std::fs::read_dir(folder).expect("failed to list the golden scripts");
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("failed to read a directory entry").path())
        .filter(|path| path.extension().is_some_and(|it| it == "script"))
        .collect();
    files.sort();
    assert!(!files.is_empty());
    files
}

/// Checks that the controllers' writes match the expected output in each golden script. With `UPDATE=1` in the
/// environment, the test writes the actual output back to the files instead, for review with `git diff`.
#[test]
fn controller_writes_match_golden_scripts() {
    for file in files() {
        let expected = std::fs::read_to_string(&file).expect("failed to read a golden script");
        let name = file.display();
        let found = golden_script::run(&expected).unwrap_or_else(|error| panic!("{name}: {error}"));
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&file, found).expect("failed to write a golden script");
        } else {
            assert!(
                found == expected,
                "{name}: expected\n{expected}\nand found\n{found}"
            );
        }
    }
}

#[test]
fn leader_change_after_any_write_converges_to_same_state() {
    for file in files() {
        let text = std::fs::read_to_string(&file).expect("failed to read a golden script");
        let writes = golden_script::crashes(&text)
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert!(writes > 0, "{}: nothing was written", file.display());
    }
}

#[test]
fn every_controller_has_a_golden_script() {
    let texts: Vec<String> = files()
        .iter()
        .map(|file| std::fs::read_to_string(file).expect("failed to read a golden script"))
        .collect();
    let covered: Vec<&str> = texts
        .iter()
        .flat_map(|text| text.lines())
        .filter_map(|line| line.strip_prefix("controller "))
        .collect();
    let all = trireme_controllers::controllers(&trireme_controllers::Configuration::default());
    let missing: Vec<&str> = all
        .iter()
        .map(|it| it.name())
        .filter(|name| !covered.contains(name))
        .collect();
    assert!(missing.is_empty(), "no golden script for {missing:?}");
}
