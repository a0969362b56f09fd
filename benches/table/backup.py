"""Measures export and import beside HTTP batches on three nodes. Arguments are the numbers of entries."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from ground import PROGRAM, VALUE, Ground, Ring, batch_bodies, output
from rounds import RATE, ROUNDS, report_rounds

SIZES = [100_000, 1_000_000]
BATCH_COMMANDS = 2000

Work = Callable[[], object]


def seconds_of(work: Work) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


class Command:
    """Runs `export` or `import`, and records its peak memory."""

    def __init__(self, ring: Ring, entries: int, name: str, file: Path) -> None:
        self.arguments = [PROGRAM, name, str(file), "--json", *ring.flags]
        self.expected = (f"{name}ed", entries)
        self.peak_bytes = 0

    def run(self) -> None:
        with subprocess.Popen(self.arguments, stdout=subprocess.PIPE) as process:
            while process.poll() is None:
                self.peak_bytes = max(self.peak_bytes, peak_resident_bytes(process.pid))
                time.sleep(0.005)

            report = json.loads(process.communicate()[0] or "{}")

        if self.expected not in report.items() or report.get("evicted"):
            raise OSError(f"{self.arguments}: {report}")


def peak_resident_bytes(pid: int) -> int:
    """Zero once the process has ended. Its `rusage` would include the memory of this script, which has forked it."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:"))


def compare(name: str, entries: int, command: Command, batches: Work, prepare: Work) -> None:
    """Runs both sides in turns, after one round that warms them up."""

    def rate(work: Work) -> float:
        prepare()
        return entries / seconds_of(work)

    rounds = [(rate(command.run), rate(batches)) for _ in range(ROUNDS + 1)][1:]
    ours, baselines = ([pair[side] for pair in rounds] for side in (0, 1))

    report_rounds(f"`{name}` of {entries:,} entries", ours, "HTTP batches", baselines, RATE)
    print(f"peak memory of the command: {command.peak_bytes / 1e6:.0f} MB", flush=True)


def measure(entries: int) -> None:
    keys = [f"key-{number}" for number in range(entries)]
    gets = batch_bodies(keys, BATCH_COMMANDS, command="get")
    sets = batch_bodies(keys, BATCH_COMMANDS, command="set", value=VALUE)

    with Ground() as ground:
        ring = Ring(ground, 3, "--memory", "2GiB")
        file = Path(ground.folder) / "export.jsonl"

        def empty_ring() -> None:
            output(PROGRAM, "invalidate", "--all", *ring.flags)

            # The nodes remove those entries in the background, which would slow the next round.
            ring.wait_for_entries(0)

            # The node closes an idle connection.
            ring.connection.close()

        ring.send_batches(sets)
        ring.wait_for_entries(entries)

        exporter = Command(ring, entries, "export", file)
        compare("export", entries, exporter, lambda: ring.send_batches(gets), ring.connection.close)

        importer = Command(ring, entries, "import", file)
        compare("import", entries, importer, lambda: ring.send_batches(sets), empty_ring)


if __name__ == "__main__":
    for size in [int(argument) for argument in sys.argv[1:]] or SIZES:
        measure(size)
