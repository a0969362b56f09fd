"""Finds out what the cluster offers, and adds volumes to one that has no storage class."""

import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from commands import Failure, Kubectl, Resource

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

# Three for NATS, four for each ring's pods, and three replacements.
VOLUMES = 14


@dataclass(frozen=True)
class Machines:
    """The machines that accept the test's pods."""

    count: int
    have_zones: bool
    is_this_machine: bool

    @classmethod
    def of(cls, kubectl: Kubectl) -> Machines:
        nodes = kubectl.get("nodes")["items"]
        usable = [node for node in nodes if accepts_pods(node)]
        boot_ids = [node["status"]["nodeInfo"]["bootID"] for node in nodes]

        return cls(
            count=len(usable),
            have_zones=all("topology.kubernetes.io/zone" in node["metadata"]["labels"] for node in usable),
            is_this_machine=BOOT_ID.exists() and boot_ids == [BOOT_ID.read_text().strip()],
        )


def accepts_pods(node: Resource) -> bool:
    return all(taint["effect"] == "PreferNoSchedule" for taint in node["spec"].get("taints", []))


def has_default_storage_class(kubectl: Kubectl) -> bool:
    classes = kubectl.get("storageclasses")["items"]
    annotations = [storage_class["metadata"].get("annotations", {}) for storage_class in classes]

    return any(each.get("storageclass.kubernetes.io/is-default-class") == "true" for each in annotations)


def local_volume(name: str, folder: Path, labels: dict[str, str]) -> Resource:
    on_linux = {"key": "kubernetes.io/os", "operator": "In", "values": ["linux"]}

    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "10Gi"},
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_linux]}]}},
            # A class of their own keeps other claims away from these volumes, and the test's claims from others.
            "storageClassName": labels["test"],
        },
    }


def create_local_volumes(kubectl: Kubectl, machines: Machines, cleanup: ExitStack) -> str:
    """Returns their storage class. A released volume is not bound again, so a new claim gets an empty one."""
    if not machines.is_this_machine:
        raise Failure("the cluster has no default storage class")

    run_name = kubectl.namespace
    parent = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix=f"{run_name}-")))
    volumes = []

    for number in range(VOLUMES):
        folder = parent / str(number)
        folder.mkdir()
        volumes.append(local_volume(f"{run_name}-{number}", folder, {"test": run_name}))

    cleanup.callback(kubectl.run, "delete", "persistentvolumes", f"--selector=test={run_name}")
    kubectl.apply(volumes)

    return run_name
