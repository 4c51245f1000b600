//! Patterns of paths, as in `.dockerignore` and `COPY --exclude`.

use std::{io, path::Path};

use glob::{MatchOptions, Pattern};

use crate::archive::{clamped, inside};

pub(crate) const MATCHING: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// Rules that leave files out.
#[derive(Debug)]
pub struct Ignore(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    pattern: Pattern,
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
            // A pattern that leaves the folder matches nothing in it.
            if text.is_empty() || line.starts_with('#') || inside(text.as_ref()).is_err() {
                continue;
            }

            let text = without_backslashes(text);
            for text in across_folders(&text).iter().chain([&text]) {
                rules.push(Rule {
                    pattern: pattern(text)
                        .map_err(|error| io::Error::other(format!("{line:?}: {error}")))?,
                    ignores: exception.is_none(),
                });
            }
        }
        Ok(Self(rules))
    }

    /// The last rule that matches the path, or a folder above it, decides.
    pub(crate) fn ignores(&self, path: &Path) -> bool {
        let last = self.0.iter().rfind(|rule| {
            let mut named = path.ancestors().filter(|path| path.file_name().is_some());
            named.any(|path| rule.pattern.matches_with(&path.to_string_lossy(), MATCHING))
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

/// Docker escapes a character with a backslash, and the library with brackets.
fn without_backslashes(text: &str) -> String {
    let mut result = String::new();
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => result += &Pattern::escape(&letters.next().unwrap_or(letter).to_string()),
            _ => result.push(letter),
        }
    }
    result
}

/// In Docker, `a**b` also matches `a/x/b`. Returns the pattern for such paths, if a `**` follows a part of a name.
fn across_folders(text: &str) -> Option<String> {
    let mut stars = text.match_indices("**").map(|(at, _)| text.split_at(at));
    let (start, rest) = stars.find(|(start, _)| !start.is_empty() && !start.ends_with('/'))?;
    Some(format!("{start}*/**/{}", &rest[2..]))
}

/// Converts a pattern of Docker.
pub(crate) fn pattern(text: &str) -> io::Result<Pattern> {
    let text = clamped(text.as_ref()).to_string_lossy().replace("[^", "[!");
    // The library accepts `**` only as a whole name.
    let names: Vec<_> = text
        .split('/')
        .map(|name| match name.strip_prefix("**") {
            Some("") => name.to_owned(),
            Some(rest) => format!("**/*{}", rest.replace("**", "*")),
            None => name.replace("**", "*"),
        })
        .collect();
    Pattern::new(&names.join("/")).map_err(io::Error::other)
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
        ] {
            let ignore = Ignore::new([line]).unwrap();
            assert!(ignore.ignores(ignored.as_ref()), "{line}");
            assert!(!ignore.ignores(kept.as_ref()), "{line}");
        }
    }
}
