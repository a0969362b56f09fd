"""Follows docs/guides/production.md: applies the manifests in deploy/, and creates the stream."""

import json
import re
import secrets
import shlex
from dataclasses import dataclass

from commands import ROOT, Failure, Kubectl, Resource, find_program, read_line, run
from images import Images
from machines import Machines
from operations import RINGS, SCALED_PODS, wait_for_pods

PROGRAMS_MOUNT = {"name": "programs", "mountPath": "/app"}
PROGRAMS_VOLUME = {"name": "programs", "configMap": {"name": "programs"}}


@dataclass(frozen=True)
class Site:
    """What differs between clusters."""

    machines: Machines
    images: Images
    # None selects the cluster's default.
    storage_class: str | None


def read_manifest(kubectl: Kubectl, name: str) -> list[Resource]:
    """kubectl converts the YAML, and prints one JSON object after another."""
    text = kubectl.run("create", "--dry-run=client", "--output=json", f"--filename={ROOT / 'deploy' / name}")
    return json.loads("[" + text.replace("\n}\n{", "\n},\n{") + "]")


def adapt(stateful_set: Resource, site: Site) -> None:
    """Changes only what the cluster cannot supply, and replaces the example worker with one that also sends."""
    pod = stateful_set["spec"]["template"]["spec"]
    container = pod["containers"][0]
    container["image"] = site.images.get(container["name"], container["image"])

    is_ring = stateful_set["metadata"]["name"] in RINGS
    most_pods = SCALED_PODS if is_ring else stateful_set["spec"]["replicas"]
    if site.machines.count < most_pods:
        pod["affinity"]["podAntiAffinity"].pop("requiredDuringSchedulingIgnoredDuringExecution", None)
        container["resources"]["requests"].pop("cpu")

    if not site.machines.have_zones:
        pod.pop("topologySpreadConstraints")

    if site.storage_class:
        stateful_set["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] = site.storage_class

    if container["name"] == "worker":
        container["volumeMounts"].append(PROGRAMS_MOUNT)
        pod.setdefault("volumes", []).append(PROGRAMS_VOLUME)


def apply_manifest(kubectl: Kubectl, name: str, site: Site) -> None:
    resources = read_manifest(kubectl, name)

    for resource in resources:
        if resource["kind"] == "StatefulSet":
            adapt(resource, site)

    kubectl.apply(resources)


def create_stream(kubectl: Kubectl) -> None:
    guide = (ROOT / "docs/guides/production.md").read_text()
    arguments = shlex.split(re.findall(r"`nats (stream add COUNTS [^`]*)`", guide)[0])

    with kubectl.spawn("port-forward", "--address=127.0.0.1", "nats-0", ":4222") as forwarder:
        address = re.findall(r"127\.0\.0\.1:\d+", read_line(forwarder))[0]
        run(find_program("nats"), "--no-context", f"--server={address}", *arguments)


def load_pod(image: str) -> Resource:
    """An idle pod, in which the test runs pod/load.py."""
    container = {
        "name": "load",
        "image": image,
        "command": ["python3", "-c", "import signal; signal.pause()"],
        "env": [{"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "nats-ring", "key": "http-token"}}}],
        "volumeMounts": [PROGRAMS_MOUNT],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }

    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "load", "labels": {"app": "load", "nats-client": "true"}},
        "spec": {
            "automountServiceAccountToken": False,
            "containers": [container],
            "securityContext": {"runAsNonRoot": True, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [PROGRAMS_VOLUME],
        },
    }


def deploy(kubectl: Kubectl, site: Site) -> None:
    kubectl.run("create", "secret", "generic", "nats-ring", f"--from-literal=http-token={secrets.token_hex(24)}")
    kubectl.run("create", "configmap", "programs", f"--from-file={ROOT / 'tests/kubernetes/pod'}")

    apply_manifest(kubectl, "kubernetes-nats.yaml", site)
    apply_manifest(kubectl, "kubernetes.yaml", site)
    wait_for_pods(kubectl, ["nats"])

    create_stream(kubectl)
    apply_manifest(kubectl, "kubernetes-workers.yaml", site)

    kubectl.apply([load_pod(site.images["worker"])])
    kubectl.run("wait", "pod/load", "--for=condition=Ready", "--timeout=5m")


def print_diagnosis(kubectl: Kubectl) -> None:
    for arguments in (
        ["get", "pods,persistentvolumeclaims"],
        ["get", "events", "--field-selector=type=Warning"],
        ["logs", "--selector=app", "--prefix", "--tail=40", "--ignore-errors"],
    ):
        try:
            print(kubectl.run(*arguments))
        except Failure as failure:
            print(failure)
