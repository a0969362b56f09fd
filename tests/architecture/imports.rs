//! The import graph of the crate's files.
//!
//! A file depends on the file that defines a name it uses, whichever re-exports lie between them. A re-export alone is
//! no dependency. Method calls need no import, so the graph does not contain them.
#![allow(unreachable_pub)] // shared by tests as a module

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::source::{Role, Source, SourcePath};

type ModulePath = Vec<String>;

/// Stops the resolution of imports that refer to each other, such as `use fmt::fmt`.
const MAX_RE_EXPORTS: usize = 12;

/// The module path of a source file: `src/a/b.rs` and `src/a/b/mod.rs` are `[a, b]`, `src/lib.rs` is `[]`.
pub fn module_path(file: &Path) -> ModulePath {
    let mut parts: Vec<String> =
        file.with_extension("").iter().skip(1).map(|part| part.to_string_lossy().into_owned()).collect();
    if parts.last().is_some_and(|last| last == "mod") || parts == ["lib"] || parts == ["main"] {
        parts.pop();
    }

    parts
}

struct Module {
    file: PathBuf,
    source: Source,
    paths: Vec<SourcePath>,
}

/// What a path refers to.
enum Target {
    Module(ModulePath),
    /// An item that this module defines.
    ItemOf(ModulePath),
}

/// One file's use of a name that another file defines.
pub struct Import<'a> {
    pub from: &'a Path,
    pub to: &'a Path,
    pub path: &'a SourcePath,
}

pub struct ImportGraph {
    modules: BTreeMap<ModulePath, Module>,
}

impl ImportGraph {
    /// Takes the library's files, each as its path from the project root and its text.
    pub fn new(files: &[(PathBuf, String)]) -> Self {
        let library = files.iter().filter(|(file, _)| !file.ends_with("src/main.rs"));
        let modules = library.map(|(file, text)| {
            let source = Source::read(text);
            (module_path(file), Module { file: file.clone(), paths: source.paths(), source })
        });

        Self { modules: modules.collect() }
    }

    pub fn imports(&self) -> Vec<Import<'_>> {
        let mut found = Vec::new();
        for (name, module) in &self.modules {
            let is_used = |path: &&SourcePath| path.role != Role::ReExport || module.source.body_mentions(&path.name);
            for path in module.paths.iter().filter(is_used) {
                if let Some(Target::ItemOf(target)) = self.resolve(name, &path.segments, 0)
                    && target != *name
                {
                    found.push(Import { from: &module.file, to: &self.modules[&target].file, path });
                }
            }
        }

        found
    }

    /// The groups of files in which each file depends, directly or not, on every other.
    pub fn cycles(&self) -> BTreeSet<BTreeSet<&Path>> {
        let mut direct: BTreeMap<&Path, BTreeSet<&Path>> = BTreeMap::new();
        for import in self.imports() {
            direct.entry(import.from).or_default().insert(import.to);
        }

        let reachable_from = |start| {
            let mut reached = BTreeSet::new();
            let mut open = vec![start];
            while let Some(file) = open.pop() {
                open.extend(direct.get(file).into_iter().flatten().copied().filter(|next| reached.insert(*next)));
            }

            reached
        };

        let reachable: BTreeMap<&Path, BTreeSet<&Path>> =
            direct.keys().map(|file| (*file, reachable_from(*file))).collect();
        let cycles = reachable.iter().map(|(file, reached)| {
            let leads_back = |other: &&Path| reachable.get(other).is_some_and(|reached| reached.contains(file));
            reached.iter().copied().filter(leads_back).collect::<BTreeSet<_>>()
        });

        cycles.filter(|cycle| !cycle.is_empty()).collect()
    }

    /// For each type, given by its defining file and its name, the files that hold its inherent methods.
    pub fn method_files(&self) -> BTreeMap<(&Path, &str), BTreeSet<&Path>> {
        let mut found: BTreeMap<_, BTreeSet<&Path>> = BTreeMap::new();
        for (name, module) in &self.modules {
            for type_name in module.source.inherent_impls() {
                let home = match self.resolve(name, &[type_name.to_owned()], 0) {
                    Some(Target::ItemOf(home)) => &self.modules[&home],
                    _ => module,
                };

                found.entry((home.file.as_path(), type_name)).or_default().insert(&module.file);
            }
        }

        found
    }

    /// Returns `None` for a path into another crate, and for a name that `from` defines itself.
    fn resolve(&self, from: &[String], segments: &[String], re_exports: usize) -> Option<Target> {
        let mut current = from.to_vec();
        for (index, segment) in segments.iter().enumerate() {
            match segment.as_str() {
                "crate" => current.clear(),
                "super" => drop(current.pop()),
                "self" => {}
                name => {
                    let is_last = index + 1 == segments.len();
                    match self.look_up(&current, name, is_last, re_exports) {
                        Some(Target::Module(module)) => current = module,
                        Some(item) => return Some(item),
                        None => return (index > 0).then_some(Target::ItemOf(current)),
                    }
                }
            }
        }

        Some(Target::Module(current))
    }

    /// Finds `name` among a module's children and imports. At the end of a path, a function that is re-exported from a
    /// child of the same name takes precedence over the child.
    fn look_up(&self, module: &[String], name: &str, is_last: bool, re_exports: usize) -> Option<Target> {
        let child = [module, &[name.to_owned()]].concat();
        let child = self.modules.contains_key(&child).then_some(Target::Module(child));
        if (child.is_some() && !is_last) || re_exports == MAX_RE_EXPORTS {
            return child;
        }

        let mut imports = self.modules.get(module)?.paths.iter().filter(|path| path.role != Role::Inline);
        match imports.find(|path| path.name == name) {
            Some(import) => self.resolve(module, &import.segments, re_exports + 1),
            None => child,
        }
    }
}
