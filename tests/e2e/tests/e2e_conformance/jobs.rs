//! Conformance cases for Jobs: pod failure policy, backoff limit per index and success policy.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::context::IDLE;
use crate::objects::{MERGE, Objects, expect_condition, expect_fields, items, name, with};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "Job should execute all indexes despite some failing when using backoffLimitPerIndex",
        every_index,
    ),
    (
        "Job should allow to use the pod failure policy on exit code to fail the job early",
        exit_code,
    ),
    (
        "Job should mark indexes as failed when the FailIndex action is matched in podFailurePolicy",
        fail_index,
    ),
    (
        "Job should terminate job execution when the number of failed indexes exceeds maxFailedIndexes",
        too_many_failed,
    ),
    (
        "Job with successPolicy should succeeded when all indexes succeeded",
        all_succeed,
    ),
    (
        "Job with successPolicy succeededCount rule should succeeded even when some indexes remain pending",
        succeeded_count_rule,
    ),
    (
        "Job with successPolicy succeededIndexes rule should succeeded even when some indexes remain pending",
        succeeded_indexes_rule,
    ),
    ("Job should apply changes to a job status", status),
    (
        "Job should allow to use a pod failure policy to ignore failure matching on DisruptionTarget condition",
        disruptions,
    ),
];

const ODD_FAIL: &str = "exit $((JOB_COMPLETION_INDEX % 2))";

fn jobs<'a>(context: &'a CaseContext) -> Objects<'a> {
    context.namespaced("batch/v1", "Job")
}

/// Returns the manifest of a Job whose pods run `script`. By default, the Job is Indexed and has parallelism 2. The
/// fields in `spec` override these defaults.
fn job(context: &CaseContext, script: &str, spec: Value) -> Value {
    let pod = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [context.container("main", script)]});
    let defaults = json!({"parallelism": 2, "completionMode": "Indexed", "manualSelector": false, "template": {"spec": pod}});
    json!({"metadata": {"name": "work"}, "spec": with(defaults, spec)})
}

/// Pins a Job's pods to one node, and mounts a host directory at `/notes`. The contents of the directory outlive the
/// pods.
fn with_shared_directory(context: &CaseContext, mut job: Value) -> Value {
    let folder = context.cluster.scratch().join(&context.namespace);
    let pod = &mut job["spec"]["template"]["spec"];
    pod["nodeSelector"] = json!({"kubernetes.io/hostname": "node-1"});
    pod["volumes"] =
        json!([{"name": "notes", "hostPath": {"path": folder, "type": "DirectoryOrCreate"}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "notes", "mountPath": "/notes"}]);
    job
}

/// Waits for the Job to finish with the given condition and reason, and returns its status.
fn wait_for_finish(context: &CaseContext, condition_type: &str, reason: &str) -> Result<Value> {
    let interim = if condition_type == "Failed" {
        "FailureTarget"
    } else {
        "SuccessCriteriaMet"
    };
    let mut job = jobs(context).wait_for("work", &|job| {
        expect_condition(job, &json!({"type": condition_type, "status": "True"}))
    })?;
    for type_ in [interim, condition_type] {
        expect_condition(
            &job,
            &json!({"type": type_, "status": "True", "reason": reason}),
        )?;
    }
    expect_fields(
        &job["status"],
        &json!({"active": null, "ready": 0, "terminating": 0}),
    )?;
    Ok(job["status"].take())
}

fn on_exit_code_1(action: &str) -> Value {
    json!({"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [1]}}]})
}

fn exit_code(context: &CaseContext) -> Result<()> {
    let script = "[ -e /notes/tried ] && exit 0; : > /notes/tried; exit 1";
    let spec = json!({"completionMode": "NonIndexed", "completions": 4, "backoffLimit": 6, "podFailurePolicy": on_exit_code_1("FailJob")});
    jobs(context).create(with_shared_directory(context, job(context, script, spec)))?;
    wait_for_finish(context, "Failed", "PodFailurePolicy").map(drop)
}

/// Tests a pod failure policy that ignores disruptions. The test evicts three pods of a Job whose backoff limit is two,
/// and the evictions must not count as failures.
fn disruptions(context: &CaseContext) -> Result<()> {
    let marker = "/notes/$JOB_COMPLETION_INDEX";
    let script = format!("[ -e {marker} ] && exit 0; : > {marker}; sleep 100000");
    let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
    let spec = json!({"parallelism": 3, "completions": 3, "backoffLimit": 2, "podFailurePolicy": {"rules": [rule]}});
    let mut job = with_shared_directory(context, job(context, &script, spec));
    job["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"periodSeconds": 1, "exec": {"command": ["/bin/sh", "-c", format!("cat {marker}")]}});
    jobs(context).create(job)?;
    jobs(context).wait_for("work", &|job| {
        expect_fields(&job["status"], &json!({"ready": 3}))
    })?;
    let pods = context.core("Pod");
    let running = pods.get("?fieldSelector=status.phase%3DRunning")?;
    expect_fields(&running, &json!({"items": [{}, {}, {}]}))?;
    let running = items(&running["items"]);
    for pod in running.iter().map(name) {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod, "namespace": context.namespace}});
        pods.send("POST", &format!("{pod}/eviction"), eviction)?;
    }
    running
        .iter()
        .try_for_each(|pod| pods.wait_for_deletion(name(pod)))?;
    expect_fields(
        &wait_for_finish(context, "Complete", "CompletionsReached")?,
        &json!({"succeeded": 3, "failed": null}),
    )
}

fn every_index(context: &CaseContext) -> Result<()> {
    jobs(context).create(job(
        context,
        ODD_FAIL,
        json!({"completions": 4, "backoffLimitPerIndex": 1}),
    ))?;
    let expected =
        json!({"failedIndexes": "1,3", "completedIndexes": "0,2", "failed": 4, "succeeded": 2});
    expect_fields(
        &wait_for_finish(context, "Failed", "FailedIndexes")?,
        &expected,
    )
}

fn fail_index(context: &CaseContext) -> Result<()> {
    let spec = json!({"completions": 2, "backoffLimitPerIndex": 1, "podFailurePolicy": on_exit_code_1("FailIndex")});
    jobs(context).create(job(context, ODD_FAIL, spec))?;
    let expected =
        json!({"failedIndexes": "1", "completedIndexes": "0", "failed": 1, "succeeded": 1});
    expect_fields(
        &wait_for_finish(context, "Failed", "FailedIndexes")?,
        &expected,
    )
}

fn too_many_failed(context: &CaseContext) -> Result<()> {
    let spec = json!({"parallelism": 1, "completions": 4, "backoffLimitPerIndex": 0, "maxFailedIndexes": 0});
    jobs(context).create(job(context, "exit 1", spec))?;
    expect_fields(
        &wait_for_finish(context, "Failed", "MaxFailedIndexesExceeded")?,
        &json!({"failedIndexes": "0", "failed": 1}),
    )
}

fn all_succeed(context: &CaseContext) -> Result<()> {
    let spec = json!({"completions": 2, "backoffLimit": 6, "successPolicy": {"rules": [{"succeededCount": 2}]}});
    jobs(context).create(job(context, "exit 0", spec))?;
    expect_fields(
        &wait_for_finish(context, "Complete", "SuccessPolicy")?,
        &json!({"succeeded": 2, "failed": null}),
    )
}

fn succeeded_count_rule(context: &CaseContext) -> Result<()> {
    check_succeeds_with_first_index(context, json!({"succeededCount": 1}), i32::MAX)
}

fn succeeded_indexes_rule(context: &CaseContext) -> Result<()> {
    check_succeeds_with_first_index(context, json!({"succeededIndexes": "0"}), 6)
}

/// Checks that the success policy `rule` makes the Job succeed once index 0 has succeeded. The Job runs two pods in
/// parallel. Index 0 occupies one slot, and index 1 occupies the other because it keeps failing and being retried. No
/// higher index can therefore start before index 0 has succeeded.
fn check_succeeds_with_first_index(
    context: &CaseContext,
    rule: Value,
    backoff_limit: i32,
) -> Result<()> {
    let spec = json!({"completions": 5, "backoffLimit": backoff_limit, "successPolicy": {"rules": [rule]}});
    jobs(context).create(job(context, ODD_FAIL, spec))?;
    expect_fields(
        &wait_for_finish(context, "Complete", "SuccessPolicy")?,
        &json!({"succeeded": 1, "completedIndexes": "0"}),
    )
}

/// Checks that a Job condition that a client has added is preserved when the Job controller updates the Job's status.
fn status(context: &CaseContext) -> Result<()> {
    let jobs = jobs(context);
    let spec = json!({"completionMode": "NonIndexed", "completions": 4});
    let created = jobs.create(job(context, IDLE, spec))?;
    jobs.wait_for("work", &|job| {
        expect_fields(&job["status"], &json!({"ready": 2}))
    })?;
    let custom_status = |time: &str| json!({"status": {"conditions": [{"type": "Reviewed", "status": "True", "lastTransitionTime": time}]}});
    let first = custom_status("2026-01-01T10:00:00Z");
    let patch = with(
        first.clone(),
        json!({"metadata": {"annotations": {"seen": "true"}}}),
    );
    jobs.patch_and_verify(&created, "/status", MERGE, &patch)?;
    jobs.patch("work", MERGE, &json!({"spec": {"parallelism": 1}}))?;
    expect_fields(
        &jobs.wait_for("work", &|job| {
            expect_fields(&job["status"], &json!({"active": 1}))
        })?,
        &first,
    )?;
    jobs.set("work/status", &custom_status("2026-01-01T11:00:00Z"))?;
    let read = jobs.dynamic().get("work/status")?;
    ensure!(
        read["metadata"]["uid"] == created["metadata"]["uid"],
        "{read}"
    );
    Ok(())
}
