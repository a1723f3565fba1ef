//! Runs the golden scripts (`*.script`) that are stored next to the controllers.

use trireme_reference_model::golden_script;

use crate::script_files::files;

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
        .map(|controller| controller.name())
        .filter(|name| !covered.contains(name))
        .collect();
    assert!(missing.is_empty(), "no golden script for {missing:?}");
}
