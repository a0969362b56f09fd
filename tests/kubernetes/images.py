"""Assembles images from local programs, and imports them into this machine's containerd.

The entry points and variables are those of the Dockerfiles in deploy/.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from commands import LIMIT_SECONDS, ROOT, find_program, run

# Image names by the name of the container in the manifests.
Images = dict[str, str]

CTR = ("ctr", "--namespace", "k8s.io", "images")
UNUSED_PYTHON = re.compile(r"/(test|site-packages|dist-packages|idlelib|ensurepip|config-[^/]*)/|\.opt-\d\.pyc$")


@dataclass
class Contents:
    entry_point: list[str]
    variables: list[str] = field(default_factory=list)
    # Local files by their path in the image.
    files: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of_dockerfile(cls, name: str) -> Contents:
        text = (ROOT / "deploy" / name).read_text()
        entry_point = re.findall(r"^ENTRYPOINT (.*)", text, re.MULTILINE)[-1]
        last_stage = text.rpartition("\nFROM ")[2]

        return cls(json.loads(entry_point), re.findall(r"^ENV (.*)", last_stage, re.MULTILINE))

    def add_program(self, path: str, source: str) -> None:
        self.files[path] = source

        # ldd lists no path for a statically linked program, and may fail for it.
        listing = subprocess.run(["ldd", source], capture_output=True, text=True, timeout=LIMIT_SECONDS).stdout
        for line in listing.splitlines():
            self.files.update({word: word for word in line.split() if word.startswith("/")})

    def add_python(self) -> None:
        interpreter = Path(sys.executable).resolve()
        self.add_program(str(interpreter.with_name("python3")), str(interpreter))

        # The image has no symbolic links, and the interpreter looks for its library beside its own real path.
        library = Path(sysconfig.get_path("stdlib")).resolve()
        for file in library.rglob("*"):
            if not file.is_file() or UNUSED_PYTHON.search(f"/{file.relative_to(library)}"):
                continue

            if file.suffix == ".so":
                self.add_program(str(file), str(file))
            else:
                self.files[str(file)] = str(file)

        self.variables.append(f"PATH={interpreter.parent}")


def single_program(source: str, *arguments: str) -> Contents:
    contents = Contents(["/program", *arguments])
    contents.add_program("/program", source)
    return contents


def write_archive(name: str, contents: Contents, folder: Path) -> Path:
    """Writes an image of one layer, in the format of `docker save`."""
    with tarfile.open(folder / "layer", "w") as layer:
        for path, source in contents.files.items():
            with open(source, "rb") as file:
                entry = tarfile.TarInfo(os.path.normpath(path).lstrip("/"))
                entry.size = os.path.getsize(source)
                entry.mode = 0o755
                layer.addfile(entry, file)

    # The image has no ld.so.cache.
    library_folders = sorted({os.path.dirname(path) for path in contents.files if ".so." in path})
    variables = [*contents.variables, f"LD_LIBRARY_PATH={':'.join(library_folders)}"]

    machine = os.uname().machine
    digest = hashlib.sha256((folder / "layer").read_bytes()).hexdigest()
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine),
        # The label gives each run's images their own IDs, so that a run removes no image of another.
        "config": {"Entrypoint": contents.entry_point, "Env": variables, "Labels": {"name": name}},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }

    (folder / "config").write_text(json.dumps(config))
    (folder / "manifest.json").write_text(json.dumps([{"RepoTags": [name], "Config": "config", "Layers": ["layer"]}]))

    with tarfile.open(folder / "image", "w") as archive:
        for part in ("manifest.json", "config", "layer"):
            archive.add(folder / part, part)

    return folder / "image"


def references(name: str) -> list[str]:
    """All names of an image. containerd adds a registry to a short name, and Kubernetes adds the image's ID."""
    rows = [line.split() for line in run(*CTR, "list").splitlines()]
    digests = {row[2] for row in rows if f"/{row[0]}".endswith(f"/{name}")}

    return [row[0] for row in rows if row[2] in digests]


def import_image(name: str, contents: Contents, cleanup: ExitStack) -> None:
    with tempfile.TemporaryDirectory() as folder:
        archive = write_archive(name, contents, Path(folder))
        run(*CTR, "import", str(archive))

    cleanup.callback(lambda: run(*CTR, "remove", *references(name)))


def import_local_images(program: str, pause_image: str | None, run_name: str, cleanup: ExitStack) -> Images:
    if pause_image and not references(pause_image):
        import_image(pause_image, single_program(find_program("sleep"), "infinity"), cleanup)

    node = Contents.of_dockerfile("Dockerfile")
    node.add_program("/nats-ring", find_program(os.path.abspath(program)))

    worker = Contents.of_dockerfile("worker.Dockerfile")
    worker.files.update(node.files)
    worker.add_python()

    server = single_program(find_program("nats-server"))
    images = {}

    for container, contents in {"nats": server, "node": node, "worker": worker}.items():
        images[container] = f"localhost/{run_name}/{container}:test"
        import_image(images[container], contents, cleanup)

    return images
