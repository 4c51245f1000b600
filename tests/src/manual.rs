//! Checks that what the Markdown pages name exists: the targets of links, files, and Rust modules and items.
//!
//! Pages may shorten a path at its front, as in `cluster/ha.rs` or `api::fork`. Items are found by their text, so the
//! check notices a name that is gone, but not every wrong one.

use std::{fs, path::Path};

use crate::repository;

/// Folders with generated or foreign files.
const IGNORED: [&str; 5] = [".git", ".local", ".pytest_cache", "node_modules", "target"];
/// Pages that are generated from the code.
const GENERATED: [&str; 2] = ["/docs/api.md", "/docs/cli.md"];
/// The file that `docs/testing.md` tells its reader to create.
const EXERCISE: &str = "tests/tests/cluster/cut_link.rs";

struct File {
    /// Begins with `/`, which stands for the repository.
    path: String,
    /// The path as Rust writes it, such as `::agent::vms::task::`. Empty for other languages.
    module: String,
    /// Empty unless the file is Rust or Markdown.
    text: String,
}

fn files_below(folder: &str) -> Vec<File> {
    let mut files = Vec::new();
    for entry in fs::read_dir(repository().join(format!(".{folder}"))).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if IGNORED.contains(&name.as_str()) {
            continue;
        }

        let path = format!("{folder}/{name}");
        if entry.file_type().unwrap().is_dir() {
            files.extend(files_below(&path));
            continue;
        }
        let text = match extension(&path) {
            "rs" | "md" => fs::read_to_string(entry.path()).unwrap(),
            _ => String::new(),
        };
        let module = path.strip_suffix(".rs").map(module_of).unwrap_or_default();
        files.push(File { path, module, text });
    }
    files
}

fn extension(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(_, ending)| ending)
}

fn module_of(stem: &str) -> String {
    format!("{stem}/").replace("/src/", "/").replace('/', "::")
}

/// Returns a page without its code blocks.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Expands `a/{b,c}.rs` as a shell does.
fn expand(pattern: &str) -> Vec<String> {
    if let Some((before, rest)) = pattern.split_once('{')
        && let Some((choices, after)) = rest.split_once('}')
    {
        return choices
            .split(',')
            .flat_map(|choice| expand(&format!("{before}{choice}{after}")))
            .collect();
    }
    vec![pattern.to_owned()]
}

fn is_in_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// True if `name` follows one of the keywords in a Rust file.
fn declares(source: &str, keywords: &[&str], name: &str) -> bool {
    source.match_indices(name).any(|(at, _)| {
        !source[at + name.len()..].starts_with(is_in_word)
            && keywords
                .iter()
                .any(|keyword| source[..at].ends_with(keyword))
    })
}

/// True if a file is in the module `path`, or declares the item `path`.
fn has_rust_path(file: &File, path: &str) -> bool {
    let (parent, name) = path.rsplit_once("::").unwrap();
    let owner = parent.rsplit("::").next().unwrap();
    if owner.starts_with(char::is_uppercase) {
        // Variants and private fields have only their indentation before them.
        return !file.module.is_empty()
            && declares(&file.text, &["struct ", "enum ", "trait ", "impl "], owner)
            && declares(
                &file.text,
                &["fn ", "const ", "pub ", "(crate) ", "(super) ", "\n    "],
                name,
            );
    }

    let keywords = ["fn ", "const ", "struct ", "enum ", "trait ", "type "];
    file.module.contains(&format!("::{path}::"))
        || file.module.contains(&format!("::{parent}::")) && declares(&file.text, &keywords, name)
}

/// True if text in backticks looks like a path into the code, and leads nowhere.
fn is_stale(files: &[File], name: &str) -> bool {
    let is_path = name.starts_with(char::is_alphabetic)
        && name
            .chars()
            .all(|letter| is_in_word(letter) || ":/.-".contains(letter));
    if !is_path || name == EXERCISE {
        return false;
    }
    if name.contains("::") {
        return !files.iter().any(|file| has_rust_path(file, name));
    }
    if extension(name) == "rs" {
        let ending = format!("/{name}");
        return !files.iter().any(|file| file.path.ends_with(&ending));
    }
    name.split_once('/').is_some_and(|(top, _)| {
        !IGNORED.contains(&top)
            && repository().join(top).exists()
            && !repository().join(name).exists()
    })
}

/// Returns the anchor that GitHub gives a heading.
fn anchor_of(heading: &str) -> String {
    let mut anchor = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    anchor.retain(|letter| is_in_word(letter) || letter == '-');
    anchor
}

fn is_broken(page: &Path, link: &str) -> bool {
    if link.contains("://") {
        return false;
    }
    if link.is_empty() {
        return true;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    if anchor.is_empty() {
        return !target.exists();
    }
    !prose(&fs::read_to_string(target).unwrap_or_default())
        .lines()
        .any(|line| line.starts_with('#') && anchor_of(line) == anchor)
}

#[test]
fn pages_name_only_what_exists() {
    let files = files_below("");
    let mut missing = Vec::new();
    for page in &files {
        if extension(&page.path) != "md" || GENERATED.contains(&page.path.as_str()) {
            continue;
        }
        let path = &page.path[1..];
        let text = prose(&page.text);

        for name in text.split('`').skip(1).step_by(2).flat_map(expand) {
            if is_stale(&files, &name) {
                missing.push(format!("{path}: `{name}`"));
            }
        }
        for (link, _) in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split_once(')'))
        {
            if is_broken(&repository().join(path), link) {
                missing.push(format!("{path}: the link to {link}"));
            }
        }
    }
    assert!(missing.is_empty(), "not found:\n{}", missing.join("\n"));
}

#[test]
fn the_index_lists_every_page() {
    let index = fs::read_to_string(repository().join("docs/README.md")).unwrap();
    for file in files_below("/docs") {
        let page = file.path.trim_start_matches("/docs/");
        if extension(page) == "md" && page != "README.md" {
            assert!(
                index.contains(&format!("]({page})")),
                "docs/README.md lacks {page}"
            );
        }
    }
}

#[test]
fn wrong_names_and_links_are_noticed() {
    let files = files_below("/tests/src");
    for name in ["src/pages.rs", "pages::Page", "Page::read", "tests/src/"] {
        assert!(!is_stale(&files, name), "{name}");
    }
    for name in ["ages.rs", "pages::Cluster", "Page::rea", "tests/none/"] {
        assert!(is_stale(&files, name), "{name}");
    }

    let readme = repository().join("README.md");
    assert!(!is_broken(&readme, "docs/limits.md#known-limits"));
    assert!(is_broken(&readme, ""));
    assert!(is_broken(&readme, "docs/limits.md#none") && is_broken(&readme, "none.md"));
}
