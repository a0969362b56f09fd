"""What an operator or an accident does to the pods. Each operation affects the cache and the workers together."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from commands import Failure, Kubectl, Resource, wait_until

# The names of the StatefulSets, which are also their pods' `app` labels.
WORKERS = "counters"
RINGS = ("nats-ring", WORKERS)
STATEFUL_SETS = ("nats", *RINGS)

SCALED_PODS = 4

# SIGKILL then arrives within the drain delay, before the node has begun to hand anything off.
KILL = "--grace-period=1"


@dataclass(frozen=True)
class Operation:
    name: str
    perform: Callable[[Kubectl], None]
    # No request may fail during a graceful operation. During the others, requests are retried with their IDs.
    is_graceful: bool


def is_ready(pod: Resource, revision: str) -> bool:
    metadata = pod["metadata"]
    is_current = metadata["labels"]["controller-revision-hash"] == revision and "deletionTimestamp" not in metadata
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}

    return is_current and conditions.get("Ready") == "True"


def has_its_pods(stateful_set: Resource, all_pods: list[Resource]) -> bool:
    if stateful_set["status"].get("observedGeneration") != stateful_set["metadata"]["generation"]:
        return False

    pods = [pod for pod in all_pods if pod["metadata"]["labels"]["app"] == stateful_set["metadata"]["name"]]
    revision = stateful_set["status"]["updateRevision"]

    return len(pods) == stateful_set["spec"]["replicas"] and all(is_ready(pod, revision) for pod in pods)


def wait_for_pods(kubectl: Kubectl, names: Sequence[str]) -> None:
    def are_ready() -> bool:
        resources = kubectl.get("statefulsets,pods")["items"]
        pods = [each for each in resources if each["kind"] == "Pod"]
        sets = {each["metadata"]["name"]: each for each in resources if each["kind"] == "StatefulSet"}

        return all(has_its_pods(sets[name], pods) for name in names)

    wait_until(f"the pods of {', '.join(names)} are ready", are_ready)


def is_balanced(kubectl: Kubectl, ring: str) -> bool:
    """Whether all replicas are in sync, and each pod is a node that owns partitions."""
    program = ("exec", f"{ring}-0", "--", "/nats-ring")
    kubectl.run(*program, "replicas", "--wait", "30s")

    nodes = json.loads(kubectl.run(*program, "nodes", "--json"))["nodes"]
    owners = [node for node in nodes if node["state"] == "active" and node["owned"] > 0]

    return len(owners) == kubectl.get("statefulset", ring)["spec"]["replicas"]


def wait_until_settled(kubectl: Kubectl) -> None:
    wait_for_pods(kubectl, STATEFUL_SETS)
    wait_until("both rings are balanced", lambda: all(is_balanced(kubectl, ring) for ring in RINGS))


def update(kubectl: Kubectl) -> None:
    kubectl.run("rollout", "restart", "statefulset", *RINGS)


def scale_up(kubectl: Kubectl) -> None:
    kubectl.run("scale", "statefulset", *RINGS, f"--replicas={SCALED_PODS}")


def scale_down(kubectl: Kubectl) -> None:
    kubectl.run("scale", "statefulset", *RINGS, f"--replicas={SCALED_PODS - 1}")


def delete_pods(kubectl: Kubectl, *selection: str, options: Sequence[str] = ()) -> None:
    """Waits by UID. kubectl's own wait can hang if a StatefulSet reuses a pod's name at once."""

    def uids(*arguments: str) -> set[str]:
        return set(kubectl.run("get", "pods", *arguments, "--output=custom-columns=:metadata.uid").split())

    old_uids = uids(*selection)
    if not old_uids:
        raise Failure(f"no pod matches {' '.join(selection)}")

    kubectl.run("delete", "pods", *selection, *options, "--wait=false")
    wait_until("the deleted pods are gone", lambda: old_uids.isdisjoint(uids()))


def kill_pods(kubectl: Kubectl, *selection: str) -> None:
    delete_pods(kubectl, *selection, options=[KILL])


def kill_pod(kubectl: Kubectl) -> None:
    kill_pods(kubectl, *(f"{ring}-1" for ring in RINGS))


def replace_volumes(kubectl: Kubectl, pods: list[str], stop_pods: Callable[[], object]) -> None:
    claims = [f"data-{pod}" for pod in pods]

    def volumes() -> set[str]:
        return {kubectl.get("persistentvolumeclaim", claim)["spec"]["volumeName"] for claim in claims}

    old_volumes = volumes()

    # A claim is removed once its pod has gone.
    kubectl.run("delete", "persistentvolumeclaims", *claims, "--wait=false")
    stop_pods()
    wait_for_pods(kubectl, RINGS)

    if volumes() & old_volumes:
        raise Failure("a pod got its old volume back")


def lose_volume(kubectl: Kubectl) -> None:
    pods = [f"{ring}-2" for ring in RINGS]
    replace_volumes(kubectl, pods, lambda: kill_pods(kubectl, *pods))


def delete_ring_pods(kubectl: Kubectl) -> None:
    delete_pods(kubectl, f"--selector=app in ({','.join(RINGS)})")


def kill_all_pods(kubectl: Kubectl) -> None:
    kill_pods(kubectl, f"--selector=app in ({','.join(STATEFUL_SETS)})")


def lose_volume_during_restart(kubectl: Kubectl) -> None:
    replace_volumes(kubectl, [f"{WORKERS}-0"], lambda: kill_all_pods(kubectl))


OPERATIONS = (
    Operation("rolling update", update, is_graceful=True),
    Operation("scaling up", scale_up, is_graceful=True),
    Operation("scaling down", scale_down, is_graceful=True),
    Operation("a killed pod", kill_pod, is_graceful=False),
    Operation("a lost volume", lose_volume, is_graceful=False),
    Operation("deleting every pod of the rings", delete_ring_pods, is_graceful=False),
    Operation("killing every pod, including those of NATS", kill_all_pods, is_graceful=False),
    Operation("the same, while one worker loses its volume", lose_volume_during_restart, is_graceful=False),
)
