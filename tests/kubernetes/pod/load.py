"""Increments and watches counters from inside the cluster, and checks that they are exact.

Reads `start` and `check` from stdin, and responds to each with a line of JSON. A report's `failures` are attempts that
failed and were retried. Its `errors` are broken guarantees.
"""

import itertools
import json
import sys
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass, field

from services import RequestFailed, watch_count
from workloads import Cache, Calls, Jobs, Messages, Sends, Workload

WRITERS = 4
KEYS_PER_WRITER = 32
PAUSE_SECONDS = 0.1
WARM_UP_SECONDS = 2
# The time for a request to succeed, with all its retries.
RETRY_SECONDS = 240
# The time for messages, sends, jobs and watches to catch up. A watch that has missed a change reads again after 30 s.
CATCH_UP_SECONDS = 60

COUNTING = threading.Lock()


@dataclass
class Report:
    unit: str
    successes: int = 0
    failures: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def count_success(self) -> None:
        with COUNTING:
            self.successes += 1


def stamped(problem: object) -> str:
    return f"{time.strftime('%H:%M:%S')} {problem}"


def catch_up(find_differences: Callable[[], list[str]], deadline: float) -> list[str]:
    differences = find_differences()

    while differences and time.monotonic() < deadline:
        time.sleep(1)
        differences = find_differences()

    return differences


class Counters:
    """Each key has one writer, which therefore knows its exact count."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.keys = [[f"{workload.name}-{writer}-{n}" for n in range(KEYS_PER_WRITER)] for writer in range(WRITERS)]
        self.counts: dict[str, int] = {}
        self.report = Report("increments")
        self.is_stopping = threading.Event()
        self.writers: list[threading.Thread] = []

    def start(self) -> None:
        self.is_stopping.clear()
        self.writers = [threading.Thread(target=self.write, args=[keys], daemon=True) for keys in self.keys]

        for writer in self.writers:
            writer.start()

    def write(self, keys: list[str]) -> None:
        # The first key is the watched one, and gets every second increment.
        for key in itertools.cycle(key for other in keys[1:] for key in (keys[0], other)):
            if self.is_stopping.wait(PAUSE_SECONDS):
                return

            try:
                self.increment(key)
            except Exception as error:
                self.report.errors.append(stamped(f"a writer has ended: {error!r}"))
                return

    def increment(self, key: str) -> None:
        began = time.monotonic()
        reply = self.add_with_retries(key)

        self.counts[key] = self.counts.get(key, 0) + 1
        self.report.count_success()

        # Where pods restart slowly, a retry can outlive its ID, and is then executed again.
        if time.monotonic() - began > self.workload.id_seconds and reply == self.counts[key] + 1:
            self.counts[key] = reply

        if reply not in (None, self.counts[key]):
            self.report.errors.append(stamped(f"increment {self.counts[key]} of {key} returned {reply}"))

    def add_with_retries(self, key: str) -> int | None:
        request_id = uuid.uuid4().hex
        deadline = time.monotonic() + RETRY_SECONDS

        while time.monotonic() < deadline:
            try:
                return self.workload.add(key, request_id)
            except RequestFailed as failure:
                self.report.failures.append(stamped(failure))
                time.sleep(5 * PAUSE_SECONDS)

        raise TimeoutError(f"{key} failed for {RETRY_SECONDS} s")

    def differences(self) -> list[str]:
        found = []

        for key, expected in list(self.counts.items()):
            try:
                count = self.workload.read(key)
            except RequestFailed as failure:
                self.report.failures.append(stamped(failure))
                return [f"{key} cannot be read: {failure}"]

            if count != expected:
                found.append(f"{key} is {count} after {expected} increments")

        return found


class Watches:
    """Watches stay open from one operation to the next, and reconnect as a browser does."""

    def __init__(self, watched: list[Counters]) -> None:
        self.counters = {keys[0]: counters for counters in watched for keys in counters.keys}
        self.latest = dict.fromkeys(self.counters, 0)
        self.report = Report("connections")

        for key in self.counters:
            threading.Thread(target=self.watch, args=[key], daemon=True).start()

    def watch(self, key: str) -> None:
        while True:
            try:
                self.follow_connection(key)
            except RequestFailed as failure:
                self.report.failures.append(stamped(failure))

            time.sleep(5 * PAUSE_SECONDS)

    def follow_connection(self, key: str) -> None:
        for number, count in enumerate(watch_count(key)):
            if number == 0:
                self.report.count_success()

            if count < self.latest[key]:
                self.report.errors.append(stamped(f"the watch of {key} went from {self.latest[key]} to {count}"))

            self.latest[key] = count

    def differences(self) -> list[str]:
        expected = {key: counters.counts.get(key, 0) for key, counters in self.counters.items()}
        wrong = [key for key in expected if self.latest[key] != expected[key]]

        return [f"the watch of {key} ended at {self.latest[key]} instead of {expected[key]}" for key in wrong]


def take_report(source: Counters | Watches, deadline: float) -> dict:
    differences = catch_up(source.differences, deadline)
    report = source.report
    source.report = Report(report.unit)

    report.errors += differences
    return asdict(report)


def check(all_counters: list[Counters], watches: Watches) -> dict:
    for counters in all_counters:
        counters.is_stopping.set()

    for counters in all_counters:
        for writer in counters.writers:
            writer.join(RETRY_SECONDS)

    deadline = time.monotonic() + CATCH_UP_SECONDS
    reports = {counters.workload.name: take_report(counters, deadline) for counters in all_counters}

    return reports | {"watches": take_report(watches, deadline)}


def main() -> None:
    of_workers = [Counters(Calls()), Counters(Messages()), Counters(Sends()), Counters(Jobs())]
    all_counters = [Counters(Cache()), *of_workers]
    watches = Watches(of_workers)

    for command in sys.stdin:
        if command.strip() == "check":
            print(json.dumps(check(all_counters, watches)))
            continue

        for counters in all_counters:
            counters.start()

        time.sleep(WARM_UP_SECONDS)
        print("null")


main()
