//! Patterns of paths, as in `.dockerignore` and `COPY --exclude`.

use std::{io, path::Path};

use regex::{Regex, escape};

use crate::archive::{clamped, inside};

/// Rules that leave files out.
#[derive(Debug)]
pub struct Ignore(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    /// Without `.`, `..` and a leading `/`.
    pattern: String,
    regex: Regex,
    /// False for a line that begins with `!`.
    ignores: bool,
}

impl Ignore {
    /// Each line is a pattern or a comment.
    pub fn new<'a>(lines: impl IntoIterator<Item = &'a str>) -> io::Result<Self> {
        let mut rules = Vec::new();
        for line in lines.into_iter().map(str::trim) {
            let exception = line.strip_prefix('!');
            let text = exception.unwrap_or(line).trim();
            // A relative pattern that leaves the folder matches nothing in it.
            let leaves = !text.starts_with('/') && inside(text.as_ref()).is_err();
            if text.is_empty() || line.starts_with('#') || leaves {
                continue;
            }

            let pattern = clamped(text.as_ref()).to_string_lossy().into_owned();
            let regex = Regex::new(&expression(&pattern)).map_err(|_| {
                io::Error::other(format!("{line:?} has an invalid range in brackets"))
            })?;
            rules.push(Rule {
                pattern,
                regex,
                ignores: exception.is_none(),
            });
        }
        Ok(Self(rules))
    }

    /// The last rule that matches the path, or a folder above it, decides.
    pub fn ignores(&self, path: &Path) -> bool {
        let last = self.0.iter().rfind(|rule| {
            let mut named = path.ancestors().filter(|path| path.file_name().is_some());
            named.any(|path| rule.regex.is_match(&path.to_string_lossy()))
        });
        last.is_some_and(|rule| rule.ignores)
    }

    /// Ignored folders are often large or unreadable, so they are entered only if an exception can apply in them.
    pub(crate) fn may_keep_below(&self, folder: &Path) -> bool {
        let exceptions = self.0.iter().filter(|rule| !rule.ignores);
        exceptions
            .map(|rule| rule.pattern.as_str())
            .any(|text| text.contains("**") || text.split('/').count() > folder.iter().count())
    }
}

/// Translates a pattern into a regular expression with the meaning that it has in Docker.
fn expression(pattern: &str) -> String {
    // Before plain text, a leading `**` also matches the start of a name, as in `**.log`.
    if let Some(end) = pattern.strip_prefix("**")
        && !end.starts_with('/')
        && !end.contains(['*', '?', '[', ']', '\\'])
    {
        return format!("{}$", escape(end));
    }

    let literal = |letter: char| escape(&letter.to_string());
    let mut expression = String::from("(?s)^");
    let mut letters = pattern.chars().peekable();
    let mut is_in_brackets = false;
    while let Some(letter) = letters.next() {
        match (letter, is_in_brackets) {
            ('\\', _) => expression += &literal(letters.next().unwrap_or(letter)),
            ('*', false) if letters.next_if_eq(&'*').is_some() => {
                letters.next_if_eq(&'/');
                expression += letters.peek().map_or(".*", |_| "(.*/)?");
            }
            ('*', false) => expression += "[^/]*",
            ('?', false) => expression += "[^/]",
            ('[', false) | (']', true) => {
                is_in_brackets = !is_in_brackets;
                expression.push(letter);
            }
            ('^' | '-', true) => expression.push(letter),
            _ => expression += &literal(letter),
        }
    }
    expression + "$"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_stars_mean_what_they_do_in_docker() {
        for (line, ignored, kept) in [
            (r"\#*\#", "#a#", "a#"),
            (r"src/\[id\].js", "src/[id].js", "src/i.js"),
            (r"a\*", "a*", "ab"),
            ("s**/*.key", "src/sub/deep.key", "other/deep.key"),
            ("src**key", "src/sub/key", "other/key"),
            ("s**", "src/a", "other"),
            ("a**b**c", "a/x/b/y/c", "a/x/c"),
            ("a**/b", "ab", "axb"),
            ("a***", "a/b", "b"),
            ("**.log", "a/b.log", "a/blog"),
            ("**/a", "a", "b/ca"),
            ("a/**", "a/b/c", "a"),
            ("a?.(c)", "ab.(c)", "a/.(c)"),
            (r"[a\-c]x", "-x", "bx"),
            (r"[\]]x", "]x", "x"),
            (r"[\*\?]x", "*x", "ax"),
            ("[^a-c]x", "dx", "bx"),
            ("[!a]x", "ax", "bx"),
            ("/../.env", ".env", "env"),
        ] {
            let ignore = Ignore::new([line]).unwrap();
            assert!(ignore.ignores(ignored.as_ref()), "{line}");
            assert!(!ignore.ignores(kept.as_ref()), "{line}");
        }
        assert!(Ignore::new(["[a"]).is_err());
    }
}
