//! Usage examples, shown at the end of each command's `--help` and manual page.

use clap::Command;

/// A usage example for `--help`, as a tuple of the subcommand (such as `server`), a description, and the subcommand's
/// arguments.
type Example = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const EXAMPLES: &[Example] = &[
    ("server", "Start the first server of a new cluster", "--bootstrap"),
    ("server", "Join a server to an existing cluster", "--join 10.0.0.1:6443 --token-file /etc/trireme/token"),
    ("server", "Join a witness for a cluster on two sites", "--witness --zone third-site --join 10.0.0.1:6443 --token-file /etc/trireme/token"),
    ("node", "Join a node to a cluster", "--join 10.0.0.1:6443 --token-file /etc/trireme/token"),
    ("node", "Join with a label and a taint", "--join 10.0.0.1:6443 --token-file /etc/trireme/token --label disk=ssd --taint gpu=true:NoSchedule"),
    ("leave", "Remove this node's containers and state, and keep its volume data", ""),
    ("leave", "Also delete the volume data", "--delete-volumes"),
    ("up", "Run three servers and two nodes on this machine", "--servers 3 --nodes 2"),
    ("up", "Run a minimal cluster without the sample application", "--servers 1 --nodes 1 --no-sample"),
    ("down", "Stop the local cluster and delete its data", ""),
    ("status", "Show the status of the current cluster", ""),
    ("status", "Show another cluster's status as JSON", "--context production -o json"),
    ("reboot", "Show what would go wrong in a reboot of all machines", "--all --dry-run"),
    ("reboot", "Reboot two nodes", "n1 n2"),
    ("dashboard", "Serve the dashboard on local port 8080", "--port 8080"),
    ("token", "Print the cluster's join token", ""),
    ("token create", "Create a join token for nodes that expires in 24 hours", "--for node --hours 24"),
    ("token list", "List the join tokens", ""),
    ("token revoke", "Revoke a token by the name that `trireme token list` shows", "NAME"),
    ("member list", "List the Raft members", ""),
    ("member remove", "Remove a failed server from the cluster", "server-3"),
    ("certificates", "List this machine's certificates and their expiry dates", ""),
    ("certificates etcd", "Write the certificate of an etcd client", "patroni --directory /etc/patroni/tls"),
    ("certificates rotate", "Start a CA rotation", ""),
    ("certificates rotate", "Start a rotation of all keys", "--all"),
    ("certificates rotate", "Drop the previous keys", "--finish"),
    ("credentials create", "Print a kubeconfig that is valid for a week", "jane@example.com --group team-a --hours 168"),
    ("credentials list", "List the credentials", ""),
    ("credentials revoke", "Revoke all certificates of a user", "--user jane@example.com"),
    ("credentials revoke", "End the access of a stolen node", "--node n1"),
    ("secrets status", "Show the status of encryption at rest", ""),
    ("secrets rotate", "Rotate the encryption key and re-encrypt all Secrets", ""),
    ("secrets key", "Print the key that is needed to restore a backup saved with --without-key", ""),
    ("backup save", "Save a backup of the cluster's state", "/var/backups/cluster.backup"),
    ("backup verify", "Check the integrity of a backup", "/var/backups/cluster.backup"),
    ("backup restore", "Restore a backup as the first server of a cluster", "/var/backups/cluster.backup --address 10.0.0.1"),
    ("apply", "Apply all manifests of a release, or none", "--atomic -f release/"),
    ("import", "List what a snapshot would bring into this cluster", "--etcd-snapshot snapshot.db --encryption-config encryption.yaml --dry-run"),
    ("import", "Copy the objects of a running cluster", "--kubeconfig old.yaml --target-kubeconfig new.yaml"),
    ("import", "Start the imported workloads", "--start"),
    ("etcd import", "Load the data of an etcd cluster", "snapshot.db"),
    ("recover", "Show what recovery would do on this stopped server", ""),
    ("recover", "Make this server the only member after a permanent loss of quorum", "--force-new-cluster"),
    ("store list", "List the stores that were set aside", ""),
    ("store inspect", "Show what is readable in the store of this stopped server", ""),
    ("store export", "Save a store that was set aside as a backup", "--set-aside 1 old.backup"),
    ("store set-aside", "Prepare this stopped server to join as a new member", ""),
    ("store reinstate", "Bring back the server that was set aside as store 1", "1"),
    ("simulate", "Test manifests against a scenario", "-f manifests/ --scenario rack-loss.yaml --seeds 200 --report report.html"),
    ("simulate", "Test a snapshot of a live namespace against the default scenario", "--context production -n shop"),
    ("chaos enable", "Allow experiments in a namespace", "shop"),
    ("chaos stop", "Stop every fault in the cluster", ""),
    ("chaos run", "Run a scenario on a live namespace", "-n shop --scenario rack-loss.yaml --report report.html"),
    ("mesh status", "List the proxies and the state of their configuration", ""),
    ("mesh top", "Show live request rates, success rates and latencies of a Deployment", "deploy/web -n shop"),
    ("mesh tap", "Print the next 20 failed requests of a Deployment", "deploy/web --failed --count 20"),
    ("mesh identity", "Show the mTLS identity of a pod", "web-0 -n shop"),
    ("mesh bootstrap", "Print a bootstrap configuration for a stock Envoy", "--envoy --pod web-0 -n shop"),
    ("image build", "Build the Dockerfile in the current directory", "-t web:1.0 ."),
    ("image push", "Push an image to its registry", "registry.example.com/web:1.0"),
    ("image pull", "Pull an image", "registry.example.com/web:1.0"),
    ("image import", "Import images from an archive", "images.tar"),
    ("image export", "Export an image to an archive", "web:1.0 -o images.tar"),
    ("image list", "List the images on this machine", ""),
    ("image rm", "Remove an image", "web:1.0"),
    ("image prune", "Remove all unused images", "--all"),
    ("explain", "Explain a pod's scheduling", "pod/web-0 -n shop"),
    ("explain", "Show where the pods of a manifest would be scheduled", "--what-if deployment.yaml"),
    ("explain route", "Show how the mesh routes a request", "--from deploy/web --to http://reviews:9080/ -H end-user:jason"),
    ("balance", "Load-balance a local port across three servers", "--listen 127.0.0.1:6444 --servers 10.0.0.1:6443,10.0.0.2:6443,10.0.0.3:6443"),
    ("check", "Check this machine before it joins", "--join 10.0.0.1"),
    ("check", "Check all machines and the pod network", "--cluster"),
    ("check", "List the hardening steps that the cluster lacks", "--security"),
    ("upgrade", "Print the machines that would restart", "--dry-run"),
    ("support-bundle", "Collect diagnostics", "bundle.tar.gz"),
    ("backup list", "List the backups in the bucket of the configuration file", ""),
    ("completions", "Print the completion script for Bash", "bash"),
    ("manual", "Install the manual pages", "/usr/local/share/man/man1"),
];

/// Adds the examples to every subcommand of `program`. A command that only groups subcommands shows the examples of
/// those subcommands.
pub fn attach(program: Command) -> Command {
    program.mut_subcommands(|command| attach_recursively("", command))
}

fn attach_recursively(parent: &str, command: Command) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let path = path.trim_start();
    let examples: Vec<String> = EXAMPLES
        .iter()
        .filter(|(example_path, ..)| {
            example_path
                .strip_prefix(path)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        })
        .map(|example| format!("  # {}\n  {}", example.1, command_line(example)))
        .collect();
    command
        .after_help(format!("Examples:\n{}", examples.join("\n\n")))
        .mut_subcommands(|child| attach_recursively(path, child))
}

fn command_line((path, _, arguments): &Example) -> String {
    format!("trireme {path} {arguments}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_parses() {
        for example in EXAMPLES {
            let line = command_line(example);
            if let Err(error) = crate::command().try_get_matches_from(line.split(' ')) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn every_command_has_an_example() {
        let program = crate::command();
        let mut pending: Vec<&Command> = program.get_subcommands().collect();
        while let Some(command) = pending.pop() {
            let help = command.get_after_help().map(ToString::to_string);
            let has_example = help.is_some_and(|help| help.contains("  trireme "));
            assert!(has_example, "{} has no example", command.get_name());
            pending.extend(command.get_subcommands());
        }
    }

    #[test]
    fn renamed_flags_keep_their_released_names_as_hidden_aliases() {
        for (command, released, current, value) in [
            (
                "server",
                "--raise-seconds",
                "--upgrade-finalize-seconds",
                "=60",
            ),
            (
                "server",
                "--history-seconds",
                "--history-retention-seconds",
                "=60",
            ),
            (
                "server",
                "--certificate-seconds",
                "--certificate-ttl-seconds",
                "=60",
            ),
            ("recover", "--others-are-lost", "--force-new-cluster", ""),
        ] {
            let parse = |flag: &str| {
                let line = ["trireme", command, &format!("{flag}{value}")];
                format!(
                    "{:?}",
                    <crate::Arguments as clap::Parser>::try_parse_from(line).expect(flag)
                )
            };
            assert_eq!(parse(released), parse(current));
            let mut program = crate::command();
            let help = program
                .find_subcommand_mut(command)
                .expect(command)
                .render_long_help()
                .to_string();
            assert!(help.contains(current) && !help.contains(released), "{help}");
        }
    }
}
