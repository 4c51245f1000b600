//! Checks that no source files of the product import each other in a cycle, and that the crates depend on each other in the
//! order of ARCHITECTURE.md.
//!
//! A file depends on the files that define the items that its paths name. `mod` and `pub use` are not dependencies, and
//! tests do not count. Calls of methods are not seen.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::repository;

/// The segments of a path.
type Segments = Vec<String>;

/// The names in one source file.
#[derive(Debug, Default)]
struct Module {
    defined: BTreeSet<String>,
    /// Imports, by the name that they introduce. `*` may occur several times.
    imports: Vec<(String, Segments)>,
    /// Paths in the code, and imports that are not public.
    used: Vec<Segments>,
}

impl Module {
    fn parse(source: &str) -> Self {
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let mut module = Self::default();
        module.read(code.parse().unwrap());
        module
    }

    fn read(&mut self, code: TokenStream) {
        const DEFINING: [&str; 7] = ["const", "enum", "fn", "static", "struct", "trait", "type"];
        let (mut tokens, mut previous) = (code.into_iter(), String::new());
        while let Some(token) = tokens.next() {
            let text = match token {
                TokenTree::Group(group) => {
                    // Skips the restriction in `pub(crate)`.
                    if previous != "pub" {
                        self.read(group.stream());
                        previous.clear();
                    }
                    continue;
                }
                TokenTree::Ident(word) if word == "use" => {
                    let tree = tokens.by_ref().take_while(|token| token.to_string() != ";");
                    let imports = flatten(tree, &[]);
                    if previous != "pub" {
                        self.used
                            .extend(imports.iter().map(|(_, path)| path.clone()));
                    }
                    self.imports.extend(imports);
                    String::new()
                }
                TokenTree::Ident(word) => {
                    match (previous.as_str(), self.used.last_mut()) {
                        ("::", Some(path)) => path.push(word.to_string()),
                        (keyword, _) if DEFINING.contains(&keyword) => {
                            self.defined.insert(word.to_string());
                        }
                        _ => self.used.push(vec![word.to_string()]),
                    }
                    word.to_string()
                }
                TokenTree::Punct(mark) if mark.as_char() == ':' && previous == ":" => {
                    "::".to_owned()
                }
                other => other.to_string(),
            };
            previous = text;
        }
    }
}

/// Returns the imports of a `use` tree, each with the name that it introduces.
fn flatten(tree: impl Iterator<Item = TokenTree>, prefix: &[String]) -> Vec<(String, Segments)> {
    let tree: Vec<_> = tree.collect();
    let mut imports = Vec::new();
    for branch in tree
        .split(|token| token.to_string() == ",")
        .filter(|branch| !branch.is_empty())
    {
        let words: Vec<_> = branch
            .iter()
            .map(ToString::to_string)
            .filter(|word| word != ":")
            .collect();
        let mut path = prefix.to_vec();
        path.extend(words.iter().take_while(|word| *word != "as").cloned());
        match branch.last() {
            Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Brace => {
                path.pop();
                imports.extend(flatten(group.stream().into_iter(), &path));
            }
            _ => {
                path.pop_if(|last| last == "self");
                let name = if words.contains(&"as".to_owned()) {
                    words.last()
                } else {
                    path.last()
                };
                imports.push((name.unwrap().clone(), path));
            }
        }
    }
    imports
}

/// The files of one library or program, by the paths of their modules.
#[derive(Debug, Default)]
struct Crate(BTreeMap<Segments, Module>);

impl Crate {
    fn read(&mut self, folder: &Path, parent: &[String]) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap();
            let module = match name {
                "bin" | "tests" => continue,
                _ if name.ends_with("_tests") => continue,
                "main" if folder.join("lib.rs").exists() => continue,
                "lib" | "main" | "mod" => parent.to_vec(),
                _ => [parent, &[name.to_owned()]].concat(),
            };
            if path.is_dir() {
                self.read(&path, &module);
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                self.0
                    .insert(module, Module::parse(&fs::read_to_string(&path).unwrap()));
            }
        }
    }

    /// Returns the module that defines the item which `path` names in the module `from`. `None` for other crates, for
    /// modules and for unknown names.
    fn resolve(&self, from: &[String], path: &[String], depth: u8) -> Option<Segments> {
        if depth >= 32 {
            return None;
        }
        let (first, rest) = path.split_first()?;
        let (module, child) = (
            self.0.get(from)?,
            [from, std::slice::from_ref(first)].concat(),
        );
        let next = |from: &[String], path: &[String]| self.resolve(from, path, depth + 1);
        match first.as_str() {
            "crate" => next(&[], rest),
            "self" => next(from, rest),
            "super" => next(from.split_last()?.1, rest),
            _ if self.0.contains_key(&child) => next(&child, rest),
            _ if module.defined.contains(first) => Some(from.to_vec()),
            _ => match module.imports.iter().find(|(name, _)| name == first) {
                Some((_, import)) => next(from, &[import, rest].concat()),
                // Only a re-export with `*` from a child is followed.
                None => module
                    .imports
                    .iter()
                    .find_map(|(_, import)| match &import[..] {
                        [of, all] if all == "*" => {
                            next(&[from, std::slice::from_ref(of)].concat(), path)
                        }
                        _ => None,
                    }),
            },
        }
    }

    /// Returns the modules that are in a cycle or between two cycles, each with the others of them that it uses.
    fn cycles(&self) -> BTreeMap<String, BTreeSet<String>> {
        let uses = |(from, module): (&Segments, &Module)| {
            let paths = module.used.iter().filter(|path| path.len() > 1);
            let used = paths
                .filter_map(|path| self.resolve(from, path, 0))
                .filter(|to| to != from);
            (from.join("::"), used.map(|to| to.join("::")).collect())
        };
        let mut graph: BTreeMap<String, BTreeSet<String>> = self.0.iter().map(uses).collect();
        loop {
            let before = graph.clone();
            graph.retain(|module, used| {
                used.retain(|other| before.contains_key(other));
                !used.is_empty() && before.values().any(|used| used.contains(module))
            });
            if graph == before {
                return graph;
            }
        }
    }
}

/// The folders of the crates in the table of ARCHITECTURE.md, in its order, without the tests.
fn crates() -> Vec<PathBuf> {
    let page = fs::read_to_string(repository().join("ARCHITECTURE.md")).unwrap();
    let table = page
        .split("## ")
        .find(|part| part.starts_with("Crates"))
        .unwrap();
    let names = table
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    names
        .filter(|name| *name != "tests")
        .map(|name| repository().join(name))
        .collect()
}

#[test]
fn no_files_import_each_other() {
    let sources = crates().into_iter().map(|folder| folder.join("src"));
    let cycles = sources.map(|folder| {
        let mut files = Crate::default();
        files.read(&folder, &[]);
        assert!(!files.0.is_empty(), "{folder:?}");
        (folder, files.cycles())
    });
    let cycles: BTreeMap<_, _> = cycles.filter(|(_, cycles)| !cycles.is_empty()).collect();
    assert!(cycles.is_empty(), "there are import cycles: {cycles:#?}");
}

/// True for a line of a manifest such as `api = []`, whose name may also be that of a crate.
fn is_feature(line: &str) -> bool {
    line.split_once(" = ")
        .is_some_and(|(_, value)| value.starts_with('['))
}

#[test]
fn the_folders_of_the_agent_are_its_layers() {
    const LAYERS: [&str; 4] = ["tools", "services", "node", "fpagent"];
    let agent = repository().join("agent");
    let entries = |folder: &Path| {
        fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    assert_eq!(entries(&agent).count(), LAYERS.len());

    let crates = crates();
    for folder in entries(&agent).flat_map(|layer| entries(&layer)) {
        let is_crate = folder.join("Cargo.toml").exists();
        assert_eq!(crates.contains(&folder), is_crate, "{folder:?}");
    }

    // With the next test, this keeps a layer from using a later one.
    let layers = crates.iter().filter_map(|folder| {
        LAYERS
            .iter()
            .position(|layer| folder.starts_with(agent.join(layer)))
    });
    assert!(layers.is_sorted());
}

#[test]
fn crates_use_only_those_above_them_in_the_architecture() {
    let crates = crates();
    for (at, folder) in crates.iter().enumerate() {
        let manifest = fs::read_to_string(folder.join("Cargo.toml")).unwrap();
        let uses = |name: &str| {
            manifest
                .lines()
                .filter(|line| !is_feature(line))
                .any(|line| line.split(['.', ' ']).next() == Some(name))
        };
        for later in &crates[at + 1..] {
            let name = later
                .file_name()
                .unwrap()
                .to_str()
                .unwrap()
                .replace("daemon", "agent");
            assert!(!uses(&name), "{folder:?} uses {name}");
        }
        assert!(
            folder.ends_with("raft") || !uses("openraft") && !uses("sled"),
            "{folder:?}"
        );
    }
}

#[test]
fn cycles_are_found_through_exports_and_paths() {
    let cycles = |b: &str| {
        let files = [
            ("", "mod a; mod b; pub use a::A; pub use b::*;"),
            ("a", "use crate::{B as C}; pub struct A(C);"),
            ("b", b),
        ];
        let path = |name: &str| name.split_terminator("::").map(str::to_owned).collect();
        Crate(
            files
                .map(|(name, source)| (path(name), Module::parse(source)))
                .into(),
        )
        .cycles()
        .len()
    };
    assert_eq!(
        cycles("pub struct B; // crate::A\n#[cfg(test)]\nmod tests { use crate::A; }"),
        0
    );
    assert_eq!(cycles("pub struct B; pub use crate::A;"), 0);
    assert_eq!(cycles("pub struct B; fn f() { g(super::A::new()) }"), 2);
    assert_eq!(cycles("use crate::a::{self}; pub struct B(a::A);"), 2);
}

/// A running cluster has the format and all features of 0.8.0. `domain` keeps their constants private, so only a literal or
/// the state's own fields could ask for them.
#[test]
fn only_the_domain_asks_for_old_features() {
    let grep = std::process::Command::new("grep")
        .args(["-rhE", "--include=*.rs", "--exclude-dir=node_modules"])
        .arg(r"has_feature\(|state(\(\))?\.(version\b|features\.contains)")
        .args(["agent", "raft/src"])
        .current_dir(repository())
        .output()
        .unwrap();
    let found = String::from_utf8(grep.stdout).unwrap();
    assert!(found.contains("has_feature("), "grep has found nothing");

    let allowed = ["RELEASE_0_9", "has_feature(one)", "version: state.version"];
    let is_allowed = |line: &&str| allowed.iter().any(|text| line.contains(text));
    let others = Vec::from_iter(found.lines().filter(|line| !is_allowed(line)));
    assert!(others.is_empty(), "{others:#?}");
}
