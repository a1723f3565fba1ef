//! The log filter in `RUST_LOG`.
//!
//! A filter selects log targets by prefix, and a target starts with the name of its crate. A filter that was written for
//! release 0.2.0 or earlier can therefore name a crate that has a different name now.

/// The released name and the current name of each renamed crate that writes logs.
const RENAMED_CRATES: &[(&str, &str)] = &[
    ("trireme_http", "trireme_external_client"),
    ("trireme_node", "trireme_agent"),
    ("trireme_server", "trireme_daemon"),
    ("trireme_xds", "trireme_server_xds"),
    ("trireme_xds_server", "trireme_server_xds"),
];

/// Returns `filter` with the current name of every crate that it selects by a released name.
pub fn with_current_crate_names(filter: &str) -> String {
    let directives: Vec<String> = filter.split(',').map(rename_crate).collect();
    directives.join(",")
}

fn rename_crate(directive: &str) -> String {
    let name_length = directive.find([':', '=', '[']).unwrap_or(directive.len());
    let (name, rest) = directive.split_at(name_length);
    for (released, current) in RENAMED_CRATES {
        if name == *released {
            return format!("{current}{rest}");
        }
    }
    directive.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_crate_names_select_the_renamed_crates() {
        assert_eq!(
            with_current_crate_names(
                "info,trireme_node::pod=debug,trireme_xds_server=off,trireme_server"
            ),
            "info,trireme_agent::pod=debug,trireme_server_xds=off,trireme_daemon"
        );
    }

    #[test]
    fn other_directives_are_unchanged() {
        let filter = "warn,trireme_raft=debug,trireme_node_lifecycle=trace,[span{a=1,b=2}]=info";
        assert_eq!(with_current_crate_names(filter), filter);
    }
}
