//! A few seeds of the failover simulations, which are quick enough without optimization. `regression_seeds` has the
//! other planted bugs.

use crate::command::{run, simulator};

#[test]
fn servers_survive_random_faults() {
    run(&mut simulator("world --seed 0"), 0);
}

#[test]
fn replicas_survive_random_faults() {
    run(&mut simulator("replicas --seeds 0..2"), 0);
}

#[test]
fn a_hung_leader_that_is_not_replaced_is_found() {
    let mut command = simulator("replicas --planted hung-leader-stays --within 40");
    let output = run(&mut command, 0).stdout;
    assert!(
        output.contains("whose disk hangs was not replaced"),
        "{output}"
    );
}

#[test]
fn nodes_converge_and_isolate_their_pods_under_faults() {
    let mut command = simulator("network-feed --seeds 0..2 --fault-ms 6000");
    let output = run(&mut command, 0).stdout;
    assert!(!output.contains(" 0 isolation checks"), "{output}");
}
