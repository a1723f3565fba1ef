//! Replays each golden script with a leader change after every single write.

use trireme_reference_model::golden_script;

use crate::script_files::files;

#[test]
#[ignore = "needs the release profile"]
fn leader_change_after_any_write_converges_to_same_state() {
    for file in files() {
        let text = std::fs::read_to_string(&file).expect("failed to read a golden script");
        let writes = golden_script::crashes(&text)
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert!(writes > 0, "{}: nothing was written", file.display());
    }
}
