"""Prints the licences and notices of the crates in the program, for the target that the argument names."""

import json
import os
import platform
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
NOTICE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
SOURCE_SUFFIXES = {".rs", ".py", ".sh"}
RULE = "=" * 80
GLIBC_NOTICE = """\
nats-ring is statically linked with the GNU C Library, copyright the Free Software Foundation, Inc. and others:
https://www.gnu.org/software/libc/. The library and its use are covered by the GNU Lesser General Public License,
version 2.1 or later, whose text is in the file LGPL-2.1. This build contains:

    {library}

You may modify the program for your own use, and reverse-engineer it to debug such changes. To link it with a modified
library, install that library and run `make dist` in the source of nats-ring.

Written offer: for at least three years after you received this program, its distributor will give you on request the
complete source of that version of the library and of this release of nats-ring, for no more than the cost of providing
it. Send the request to {contact}.
"""
# Each prints the source package of the installed C library, on the systems that have it.
GLIBC_PACKAGE_QUERIES = [
    ["dpkg-query", "--show", "--showformat=${source:Package} ${source:Version}\n", "libc6"],
    ["rpm", "--query", "--queryformat=%{SOURCERPM}\n", "glibc"],
]

Package = dict[str, Any]


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, text=True)


def linked_packages(target: str) -> list[Package]:
    """`cargo metadata` alone would include the dependencies of the tests and of the build."""
    tree = cargo("tree", "--target", target, "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}

    metadata = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", target))
    third_party = [package for package in metadata["packages"] if package["source"]]

    return [package for package in third_party if (package["name"], f"v{package['version']}") in linked]


def notices(package: Package) -> set[str]:
    """Includes subfolders, where a crate keeps the licence of C code that it bundles."""
    files = [path for path in Path(package["manifest_path"]).parent.rglob("*") if NOTICE_FILE.match(path.name)]
    texts = [path for path in files if path.is_file() and path.suffix not in SOURCE_SUFFIXES]

    return {path.read_text(encoding="utf-8", errors="replace").strip() for path in texts}


def describe(package: Package) -> str:
    origin = package["repository"] or ", ".join(package["authors"])
    return f"{package['name']} {package['version']} ({package['license']}) {origin}".strip()


def describe_glibc() -> str:
    """Distributions patch the library, so only their own source package corresponds to it."""
    version = " ".join(platform.libc_ver())

    for query in (query for query in GLIBC_PACKAGE_QUERIES if shutil.which(query[0])):
        result = subprocess.run(query, capture_output=True, text=True)

        if result.returncode == 0:
            system = platform.freedesktop_os_release()["PRETTY_NAME"]
            return f"{version}, from the source package {result.stdout.splitlines()[0]} of {system}"

    return version


def main() -> None:
    packages = linked_packages(sys.argv[1])
    names_by_notice: defaultdict[str, list[str]] = defaultdict(list)
    for package in packages:
        for notice in sorted(notices(package)):
            names_by_notice[notice].append(package["name"])

    contact = os.environ.get("SOURCE_CONTACT") or "whoever gave you the program"
    glibc_notice = GLIBC_NOTICE.format(library=describe_glibc(), contact=contact)

    lines = [glibc_notice] if "-linux-gnu" in sys.argv[1] else []
    lines += ["nats-ring contains the Rust standard library (MIT OR Apache-2.0) and these crates:", ""]
    lines += [describe(package) for package in packages]
    for notice, names in names_by_notice.items():
        lines += ["", RULE, ", ".join(names), RULE, "", notice]

    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    main()
