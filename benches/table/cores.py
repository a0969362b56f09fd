"""Counts which share of a read only one task of a node can do, and says what follows for more cores."""

import re
from collections.abc import Callable

from ground import Ground, Ring, output, wrk

# The tasks of which a node has one, by their functions.
SINGLE_TASKS = {"Request reader task": r"Ingress>?::read_own::\{\{closure\}\}", "NATS connection task": r"ProcessFut as .*::poll"}
CORES = [8, 32]


def scaling(ground: Ground, keys: list[str]) -> str:
    callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={ground.folder}/counts"]
    ring = Ring(ground, 1, "--lease", "5s", under=["env", "TOKIO_WORKER_THREADS=8", *callgrind])
    ring.fill(keys)

    def row(what: str, load: Callable[[], object], passes_them: bool) -> str:
        output("callgrind_control", "--zero", ring.pids[0])
        load()
        output("callgrind_control", "--dump", ring.pids[0])
        counts = output("callgrind_annotate", "--inclusive=yes", "--auto=no", "--threshold=100", max(ground.folder.glob("counts.*")))
        shares = [max(map(float, re.findall(rf"\( *([\d.]+)%\).*{task}", counts)), default=0) for task in SINGLE_TASKS.values()]
        if passes_them and not all(shares):
            raise LookupError(f"not all of {SINGLE_TASKS} are in the profile")
        gains = [100 / max(100 / cores, *shares) for cores in CORES]
        return " | ".join([f"| {what}", *(f"{share:.0f} %" for share in shares), *(f"{gain:.1f} ×" for gain in gains)]) + " |"

    head = " | ".join(["| Reads", *SINGLE_TASKS, *(f"{cores} cores" for cores in CORES)]) + " |\n|---|---|---|---|---|"
    over_http = row("HTTP at the owner", lambda: wrk(ring.ports[0], "GET"), False)
    return "\n".join([head, over_http, row("Library, 256 in flight", lambda: ring.bench(256, keys=100), True)])
