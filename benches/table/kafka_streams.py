"""Starts three Kafka brokers, and the Kafka Streams process in the folder kafka."""

import json
import os
import socket
import subprocess
from typing import Any

from backlog import Backlog, check_sums, cpu_report, sums_of
from ground import BUILT, Ground, cpu_seconds, free_port, output, wait_for

INSTALLED = BUILT.parent / "tools/kafka"
CLUSTER_ID = "bmF0cy1yaW5nLWJlbmNoMQ"
JAVA = [
    "java",
    *("-classpath", f"{INSTALLED}/classes:{INSTALLED}/libs/*"),
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
    # It would report each wait for a new topic.
    "-Dorg.slf4j.simpleLogger.log.org.apache.kafka.clients.admin.internals=off",
]
# Those of Kafka's own start script.
BROKER_JVM = ["-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35"]
# The collector with the highest throughput.
STREAMS_JVM = ["-Xms2g", "-Xmx2g", "-XX:+UseParallelGC"]

# A write needs at least two of three replicas, as at `quorum`. One application needs few internal partitions.
BROKER_SETTINGS = """
process.roles=broker,controller
node.id={number}
controller.quorum.voters={voters}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller_port}
controller.listener.names=CONTROLLER
log.dirs={folder}
min.insync.replicas=2
offsets.topic.replication.factor=3
offsets.topic.num.partitions=3
transaction.state.log.replication.factor=3
transaction.state.log.min.isr=2
transaction.state.log.num.partitions=3
auto.create.topics.enable=false
"""


def start_brokers(ground: Ground) -> str:
    """Returns their addresses. Each broker is also a KRaft controller."""
    ports, controller_ports = ([free_port() for _ in range(3)] for _ in range(2))
    voters = ",".join(f"{number}@127.0.0.1:{port}" for number, port in enumerate(controller_ports))
    files = [ground.folder / f"kafka-{number}.properties" for number in range(3)]

    for number, file in enumerate(files):
        own = {"port": ports[number], "controller_port": controller_ports[number], "folder": file.with_suffix("")}
        file.write_text(BROKER_SETTINGS.format(number=number, voters=voters, **own))
        output(*JAVA, "kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID, "--config", file)

    for file in files:
        ground.start(*JAVA, *BROKER_JVM, "kafka.Kafka", file)

    def are_listening() -> bool:
        for port in ports:
            socket.create_connection(("127.0.0.1", port)).close()

        return True

    wait_for("the brokers are listening", are_listening)
    return ",".join(f"127.0.0.1:{port}" for port in ports)


class KafkaStreams:
    """Each run is a new application in the same JVM. Runs with the same backlog read the same topic."""

    def __init__(self, ground: Ground) -> None:
        if not INSTALLED.exists():
            raise OSError("Kafka is not installed: run scripts/kafka.sh")

        command = [*JAVA, *STREAMS_JVM, "Peer", start_brokers(ground), str(ground.folder / "streams")]
        self.broker_pids = ground.started_pids[-3:]

        pipe = subprocess.PIPE
        self.process = ground.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
        ground.callback(self.process.kill)

        self.topics: dict[Backlog, str] = {}

    def execute(self, *words: object) -> Any:
        assert self.process.stdin and self.process.stdout
        print(*words, file=self.process.stdin, flush=True)

        if not (response := self.process.stdout.readline()):
            raise OSError(f"Kafka Streams has failed at {words}")

        return json.loads(response)

    def rate(self, backlog: Backlog) -> float:
        if backlog not in self.topics:
            self.topics[backlog] = f"backlog-{len(self.topics)}"
            self.execute("fill", self.topics[backlog], backlog.keys, backlog.messages)

        # Otherwise the kernel would write the earlier runs' files during this one.
        os.sync()

        brokers_before = sum(map(cpu_seconds, self.broker_pids))
        run = self.execute("sum", self.topics[backlog], backlog.messages)
        cpu = {"Streams": run["cpuSeconds"], "brokers": sum(map(cpu_seconds, self.broker_pids)) - brokers_before}

        check_sums("Kafka Streams", run["sums"], sums_of(backlog))

        rate = backlog.messages / float(run["seconds"])
        print(f"  Kafka Streams: {backlog.messages:,} messages at {rate:,.0f}/s;", cpu_report(cpu, backlog), flush=True)

        return rate

    def visible_micros(self, messages: int, longest_pause_ms: int) -> list[float]:
        """For each message, the time from publishing until a reader sees its committed sum."""
        return list(self.execute("delays", messages, longest_pause_ms))
