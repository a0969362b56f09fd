//! Builds the file system of an image from its Dockerfile, without a container engine.
//!
//! This machine's system stands in for a Debian base image, and the existing release build for the cargo step. An
//! instruction or a base image that is not handled here fails the test.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::cli::selected_program;
use crate::sandbox::{Sandbox, set_owner, stdout_of};

const RELEASE_BUILD: &str = "make build-release";
/// Runs on this machine, because it needs cargo.
const LICENCES_SCRIPT: &str = "scripts/licences.sh ";

pub struct Image {
    pub sandbox: Sandbox,
    pub entrypoint: Vec<String>,
    /// The user ID of each path that was copied with `--chown`.
    pub owners: BTreeMap<PathBuf, u32>,
}

impl Image {
    fn from_base(name: &str) -> Self {
        let sandbox = match name {
            "scratch" => Sandbox::empty(),
            _ if name.ends_with("-bookworm") => Sandbox::with_system(),
            _ => panic!("{name} is not based on the Debian release that the tests run on"),
        };

        Self { sandbox, entrypoint: Vec::new(), owners: BTreeMap::new() }
    }
}

pub struct Builder {
    context: PathBuf,
    /// The images and earlier stages that `COPY --from` can name.
    images: BTreeMap<String, Image>,
}

impl Builder {
    pub fn new(context: &Path) -> Self {
        Self { context: context.to_owned(), images: BTreeMap::new() }
    }

    pub fn with_image(mut self, name: &str, image: Image) -> Self {
        self.images.insert(name.to_owned(), image);
        self
    }

    /// Returns the last stage.
    pub fn build(mut self, dockerfile: &Path) -> Image {
        let text = fs::read_to_string(dockerfile).unwrap().replace("\\\n", "");
        let mut stage_name = String::new();

        for stage in text.split("\nFROM ").skip(1) {
            let (from, instructions) = stage.split_once('\n').unwrap();
            let (base, name) = from.split_once(" AS ").unwrap_or((from, "unnamed"));

            let mut image = Image::from_base(base);
            for line in instructions.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
                self.apply(line, &mut image);
            }

            stage_name = name.to_owned();
            self.images.insert(stage_name.clone(), image);
        }

        self.images.remove(&stage_name).unwrap()
    }

    fn apply(&self, line: &str, image: &mut Image) {
        let sandbox = &mut image.sandbox;

        match line.split_once(' ').unwrap() {
            ("WORKDIR", folder) => {
                sandbox.create_folder(folder);
                sandbox.working_folder = folder.to_owned();
            }
            ("RUN", RELEASE_BUILD) => {
                sandbox.create_folder("target/release");
                fs::copy(selected_program(), sandbox.outside("target/release/nats-ring")).unwrap();
            }
            ("RUN", script) if script.starts_with(LICENCES_SCRIPT) => {
                let (program, folder) = script.split_once(' ').unwrap();

                stdout_of(Command::new(sandbox.outside(program)).arg(sandbox.outside(folder)));
            }
            ("RUN", script) => _ = stdout_of(&mut sandbox.command(&["/bin/sh", "-c", script])),
            ("COPY", arguments) => self.copy(arguments, image),
            ("USER", user) => sandbox.user_id = Some(user_id(user)),
            ("ENV", assignment) => {
                let (name, value) = assignment.split_once('=').unwrap();
                sandbox.environment.insert(name.to_owned(), value.to_owned());
            }
            ("ENTRYPOINT", words) => image.entrypoint = serde_json::from_str(words).unwrap(),
            ("EXPOSE" | "ARG", _) | ("STOPSIGNAL", "SIGTERM") => {}
            _ => panic!("unsupported instruction: {line}"),
        }
    }

    /// Copies a file, or the contents of a folder.
    fn copy(&self, arguments: &str, image: &mut Image) {
        let words: Vec<&str> = arguments.split(' ').collect();
        let option = |prefix: &str| words.iter().find_map(|word| word.strip_prefix(prefix));
        let [.., source, destination] = words[..] else { panic!("COPY needs two paths: {arguments}") };

        let source = match option("--from=") {
            Some(name) => self.images[name].sandbox.outside(source),
            None => self.context.join(source),
        };
        let destination = image.sandbox.outside(destination);

        // The folder itself is copied only if the destination is new.
        let copies = if source.is_dir() && destination.exists() {
            let entries = fs::read_dir(&source).unwrap().map(Result::unwrap);
            entries.map(|entry| (entry.path(), destination.join(entry.file_name()))).collect()
        } else {
            vec![(source, destination)]
        };

        for (from, to) in copies {
            stdout_of(Command::new("install").arg("-d").arg(to.parent().unwrap()));
            stdout_of(Command::new("cp").args(["--recursive", "--preserve=mode", "-T"]).arg(from).arg(&to));

            if let Some(id) = option("--chown=").map(user_id) {
                set_owner(&to, id);
                image.owners.insert(to, id);
            }
        }
    }
}

/// Parses `USER:GROUP`, in which both are the same number.
fn user_id(user_and_group: &str) -> u32 {
    let (user, group) = user_and_group.split_once(':').unwrap();
    assert_eq!(user, group);

    user.parse().unwrap()
}
