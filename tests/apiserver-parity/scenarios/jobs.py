"""Jobs: counters, conditions, completion indexes, failure and success policies, suspension and pod replacement."""

from collections.abc import Callable
from functools import partial

from cluster import exit_pod, remove_pod, run_pod
from scenarios.templates import PROPAGATION_POLICIES, delete_pod, evict_pod, make_unready, start_one, template
from sequence import PodAction, Sequence, is_active, is_stopping
from servers import Object, Server
from snapshot import restarts_of

IGNORED_EXIT_CODE = 2
FATAL_EXIT_CODE = 3
INDEX_FATAL_EXIT_CODE = 4


def on_exit_code(action: str, exit_code: int) -> Object:
    return {"action": action, "onExitCodes": {"operator": "In", "values": [exit_code]}}


def random_spec(sequence: Sequence, spec: Object) -> Object:
    """Adds the fields that all completion modes have to `spec`."""
    spec |= {"parallelism": sequence.rng.randint(1, 3), "suspend": sequence.chance(0.15)}
    spec |= sequence.some_of(backoffLimit=[0, 1, 2])
    restart_policy = "Never"
    if sequence.chance():
        rules = [on_exit_code("Ignore", IGNORED_EXIT_CODE), on_exit_code("FailJob", FATAL_EXIT_CODE)]
        if sequence.chance():
            rules.append({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]})
        if "backoffLimitPerIndex" in spec:
            rules.append(on_exit_code("FailIndex", INDEX_FATAL_EXIT_CODE))
        spec["podFailurePolicy"] = {"rules": rules}
    else:
        spec |= sequence.some_of(podReplacementPolicy=["Failed", "TerminatingOrFailed"])
        if "backoffLimitPerIndex" not in spec and sequence.chance(0.3):
            restart_policy = "OnFailure"
    return spec | {"template": template(restartPolicy=restart_policy)}


def after_failing_readiness(action: PodAction) -> PodAction:
    """Backdates a pod's readiness first, because Kubernetes counts the backoff of a deleted pod from that time."""

    def run(server: Server, pod: Object) -> object:
        make_unready(server, pod)
        return action(server, pod)

    return run


def run_job(sequence: Sequence, spec: Object, resize: Callable[[], None]) -> None:
    def succeed() -> None:
        sequence.on_one_pod("succeed", is_active, partial(exit_pod, exit_code=0))

    def fail() -> None:
        if spec["template"]["spec"]["restartPolicy"] == "OnFailure":
            sequence.on_one_pod("restart", is_active, lambda server, pod: run_pod(server, pod, restarts=restarts_of(pod) + 1))
            return
        exit_code = sequence.rng.choice([1, 1, IGNORED_EXIT_CODE, FATAL_EXIT_CODE, INDEX_FATAL_EXIT_CODE])
        sequence.on_one_pod(f"exit {exit_code} in", is_active, partial(exit_pod, exit_code=exit_code))

    def disrupt() -> None:
        title, action = sequence.rng.choice([("delete", delete_pod), ("evict", evict_pod)])
        sequence.on_one_pod(title, is_active, after_failing_readiness(action))

    def remove() -> None:
        exit_code = sequence.rng.choice([0, 143, IGNORED_EXIT_CODE])
        sequence.on_one_pod(f"remove with exit code {exit_code}", is_stopping, partial(remove_pod, exit_code=exit_code))

    def toggle_suspension() -> None:
        spec["suspend"] = not spec["suspend"]
        sequence.patch("Job", "job", spec={"suspend": spec["suspend"]})

    sequence.create("Job", "job", spec=spec)
    for _ in range(12):
        sequence.steps(
            1, partial(start_one, sequence), succeed, succeed, fail, fail, disrupt, remove, remove, toggle_suspension, resize
        )
        if spec["suspend"] and sequence.chance():
            toggle_suspension()
    if sequence.chance():
        sequence.remove_pods()
    # Unlike Kubernetes, Trireme does not update the status of a Job that is being deleted.
    sequence.ignored = {"status"}
    sequence.delete("Job", "job", sequence.rng.choice(PROPAGATION_POLICIES))
    sequence.remove_pods()


def non_indexed(sequence: Sequence) -> None:
    def resize() -> None:
        sequence.patch("Job", "job", spec={"parallelism": sequence.rng.randint(0, 4)})

    spec = {"completions": sequence.rng.randint(1, 5)} if sequence.chance(0.75) else {}
    run_job(sequence, random_spec(sequence, spec), resize)


def indexed(sequence: Sequence) -> None:
    spec: Object = {"completionMode": "Indexed", "completions": sequence.rng.randint(3, 5)}
    if sequence.chance():
        spec |= {"backoffLimitPerIndex": sequence.rng.randint(0, 1)} | sequence.some_of(maxFailedIndexes=[0, 1])
    rules = [{"succeededCount": 2}, {"succeededIndexes": "0"}, {"succeededIndexes": "0-2", "succeededCount": 1}]
    spec |= sequence.some_of(successPolicy=[{"rules": [rule]} for rule in rules])

    def resize() -> None:
        # Parallelism only grows, because the choice among equal pods of different indexes is arbitrary.
        spec["parallelism"] += 1
        sequence.patch("Job", "job", spec={"parallelism": spec["parallelism"]})

    run_job(sequence, random_spec(sequence, spec), resize)
