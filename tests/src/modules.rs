//! Checks that the top-level modules of each crate depend on each other in one direction.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

/// The crates, relative to the repository.
const CRATES: [&str; 10] = [
    "agent",
    "agent/client",
    "agent/container",
    "agent/gateway",
    "agent/program",
    "agent/trust",
    "guest",
    "qemu",
    "raft",
    "tests",
];

/// Top-level modules with the modules that they use.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// Returns the names that follow `crate::` in a source file. Ignores comments, and tests at the end of the file.
fn used(source: &str) -> BTreeSet<String> {
    let code: String = source
        .lines()
        .take_while(|line| *line != "#[cfg(test)]")
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect();
    let mut names = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        match path.strip_prefix('{') {
            None => names.extend(first_name(path)),
            Some(group) => names.extend(members(group).iter().filter_map(|one| first_name(one))),
        }
    }
    names
}

fn first_name(path: &str) -> Option<String> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let name: String = path.trim().chars().take_while(|c| is_name(*c)).collect();
    (!name.is_empty()).then_some(name)
}

/// Splits the content of a `{…}` group at its own commas.
fn members(group: &str) -> Vec<String> {
    let (mut depth, mut members) = (1, vec![String::new()]);
    for c in group.chars() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        match (c, depth) {
            (_, 0) => break,
            (',', 1) => members.push(String::new()),
            _ => members.last_mut().unwrap().push(c),
        }
    }
    members
}

/// Adds what the file or folder at `path` uses to `module`.
fn read(path: &Path, module: &str, uses: &mut Uses) {
    let name = path.file_stem().unwrap().to_str().unwrap();
    if name == "tests" || name.ends_with("_tests") {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            read(&entry.unwrap().path(), module, uses);
        }
    } else if path.extension().is_some_and(|ending| ending == "rs") {
        let mut used = used(&fs::read_to_string(path).unwrap());
        used.remove(module);
        uses.entry(module.to_owned()).or_default().extend(used);
    }
}

fn uses_of(source: &Path) -> Uses {
    let mut uses = Uses::new();
    for entry in fs::read_dir(source).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap().to_owned();
        if !["lib", "main", "bin"].contains(&module.as_str()) {
            read(&path, &module, &mut uses);
        }
    }
    let modules: BTreeSet<String> = uses.keys().cloned().collect();
    uses.values_mut()
        .for_each(|used| used.retain(|one| modules.contains(one)));
    uses
}

/// Removes modules that use no others, until none is left to remove. The rest is in a cycle, or uses one.
fn without_ends(mut uses: Uses) -> Uses {
    loop {
        let ends: BTreeSet<String> = uses
            .iter()
            .filter(|(_, used)| used.is_empty())
            .map(|(module, _)| module.clone())
            .collect();
        if ends.is_empty() {
            return uses;
        }
        uses.retain(|module, _| !ends.contains(module));
        uses.values_mut()
            .for_each(|used| used.retain(|one| !ends.contains(one)));
    }
}

#[test]
fn modules_depend_in_one_direction() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for name in CRATES {
        let uses = uses_of(&root.join(name).join("src"));
        assert!(uses.len() > 3, "{name}: {uses:?}");
        let rest = without_ends(uses);
        assert!(rest.is_empty(), "{name} has an import cycle: {rest:#?}");
    }
}

#[test]
fn imports_are_found() {
    let source = "use crate::{\n    a::{B, c},\n    d,\n};\nfn f() { crate::e::g() } // crate::h\n#[cfg(test)]\nuse crate::i;";
    assert_eq!(used(source), ["a", "d", "e"].map(str::to_owned).into());
    let uses = |all: &[(&str, &str)]| -> Uses {
        let one = |(module, used): &(&str, &str)| {
            let used = used.split_whitespace().map(str::to_owned);
            ((*module).to_owned(), used.collect())
        };
        all.iter().map(one).collect()
    };
    assert!(without_ends(uses(&[("a", "b c"), ("b", "c"), ("c", "")])).is_empty());
    assert_eq!(
        without_ends(uses(&[("a", "b"), ("b", "a c"), ("c", "")])).len(),
        2
    );
}
