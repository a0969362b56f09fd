"""Records the data that a release stores, as the fixtures of tests/processes/stored_data.

Each fixture is an archive of everything that one small ring has left behind: `nats` is the server's store, a folder
`node-*` is a data directory, and `recorded.json` says what the ring was given and what it responded.
"""

import argparse
from collections.abc import Callable
from pathlib import Path

import cache_rings
import stateful_rings
import stream_rings
from recording import Recording, Release

# Each ring, with the first release that can run it.
RINGS: dict[str, tuple[Callable[[Recording], None], Release]] = {
    "stopped-cache": (cache_rings.stopped, (0, 1)),
    "crashed-cache": (cache_rings.crashed, (0, 1)),
    "database": (cache_rings.database, (0, 2)),
    "prepared-stream": (stream_rings.prepared, (0, 3)),
    "relay": (stream_rings.relay, (0, 4)),
    "stateful": (stateful_rings.crashed, (0, 4)),
    "fallback": (stateful_rings.fallback, (0, 8)),
}


def parse_release(text: str) -> Release:
    major, minor = text.split(".")
    return int(major), int(minor)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the release's nats-ring")
    parser.add_argument("release", type=parse_release, help="its number, such as 0.8")
    parser.add_argument("folder", type=Path, help="tests/released/COMMIT/stored; existing archives are kept")
    arguments = parser.parse_args()

    arguments.folder.mkdir(parents=True, exist_ok=True)

    for name, (run_ring, first_release) in RINGS.items():
        archive = arguments.folder / f"{name}.tar.gz"
        if arguments.release < first_release or archive.exists():
            continue

        with Recording.start(arguments.program.resolve(), arguments.release) as recording:
            run_ring(recording)
            recording.save(archive)

        print(f"recorded {archive}")


if __name__ == "__main__":
    main()
