//! Replaces variables and reads `.env` files as Compose does, to learn which of the shell's variables it would read.

use std::collections::BTreeSet;

use client::failure::Failure;
use container::dockerfile::Variables;

/// Variables without whose own values the guest would not reach its Docker.
const OF_GUEST: [&str; 6] = [
    "DOCKER_CERT_PATH",
    "DOCKER_CONFIG",
    "DOCKER_CONTEXT",
    "DOCKER_HOST",
    "DOCKER_TLS_VERIFY",
    "PATH",
];
/// Limit for defaults within defaults, and for files that name further files.
pub const MAX_DEPTH: usize = 64;

/// The variables that Compose would have. Those of `.env` files are a `scope` below them.
pub struct Shell {
    pub all: Variables,
    /// The variables that were read so far.
    pub used: Variables,
    /// Their names, and those that were looked for in vain.
    pub asked: BTreeSet<String>,
}

impl Shell {
    pub fn get(&mut self, name: &str, scope: &Variables) -> Option<String> {
        let Some(value) = self.all.get(name) else {
            self.asked.insert(name.to_owned());
            return scope.get(name).cloned();
        };
        if OF_GUEST.contains(&name) {
            eprintln!("warning: the project gets the VM's ${name}, not yours");
            return None;
        }
        self.asked.insert(name.to_owned());
        self.used.insert(name.to_owned(), value.clone());
        Some(value.clone())
    }

    /// Replaces `$NAME` and `${NAME…}`. Leaves wrong syntax for Compose to report.
    pub fn expand(&mut self, mut text: &str, scope: &Variables) -> Result<String, Failure> {
        self.expand_nested(&mut text, scope, 0)
    }

    /// Consumes `rest` up to its end or, with a `depth`, up to the closing brace.
    fn expand_nested(
        &mut self,
        rest: &mut &str,
        scope: &Variables,
        depth: usize,
    ) -> Result<String, Failure> {
        let mut result = String::new();
        while let Some(letter) = rest.chars().next() {
            *rest = &rest[letter.len_utf8()..];
            match letter {
                '}' if depth > 0 => break,
                '$' if !skip(rest, '$') && depth < MAX_DEPTH => {
                    result += &self.reference(rest, scope, depth)?
                }
                _ => result.push(letter),
            }
        }
        Ok(result)
    }

    /// Consumes what follows a `$`, and returns its value.
    fn reference(
        &mut self,
        rest: &mut &str,
        scope: &Variables,
        depth: usize,
    ) -> Result<String, Failure> {
        let is_braced = skip(rest, '{');
        if !rest.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_') {
            return Ok("$".to_owned());
        }
        let name = take_until(rest, |letter| {
            !letter.is_ascii_alphanumeric() && letter != '_'
        });
        let value = self.get(name, scope);
        if !is_braced {
            return Ok(value.unwrap_or_default());
        }

        let may_be_empty = !skip(rest, ':');
        let value = value.filter(|value| may_be_empty || !value.is_empty());
        let operation = self.expand_nested(rest, scope, depth + 1)?;
        match (operation.split_at_checked(1), value) {
            (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => Ok(other.to_owned()),
            (Some(("?", hint)), None) => {
                Err(Failure::refused(format!("{name} has no value"), hint))
            }
            (_, value) => Ok(value.unwrap_or_default()),
        }
    }

    /// Adds the variables of an `.env` file to `scope`, except those that `outer` has.
    pub fn read_env(
        &mut self,
        mut rest: &str,
        scope: &mut Variables,
        outer: &Variables,
    ) -> Result<(), Failure> {
        loop {
            rest = rest.trim_start();
            if rest.is_empty() {
                return Ok(());
            }
            if skip(&mut rest, '#') {
                take_until(&mut rest, |letter| letter == '\n');
                continue;
            }

            // The name may follow `export`.
            let words = take_until(&mut rest, |letter| "=:\n".contains(letter));
            let name = words.split_whitespace().next_back().unwrap_or_default();
            let value = if skip(&mut rest, '=') || skip(&mut rest, ':') {
                Some(self.expand(&take_value(&mut rest), scope)?)
            } else {
                self.get(name, scope)
            };
            if let Some(value) = value
                && !outer.contains_key(name)
            {
                scope.insert(name.to_owned(), value);
            }
        }
    }
}

/// Consumes a value of an `.env` file. In the result, a literal dollar sign is `$$`.
fn take_value(rest: &mut &str) -> String {
    *rest = rest.trim_start_matches([' ', '\t']);
    let Some(quote) = ['"', '\''].into_iter().find(|quote| skip(rest, *quote)) else {
        let line = take_until(rest, |letter| letter == '\n');
        let value = line.split_once(" #").map_or(line, |(value, _)| value);
        return value.trim_end().to_owned();
    };

    let mut is_escaped = false;
    let value = take_until(rest, |letter| {
        let is_end = letter == quote && !is_escaped;
        is_escaped = letter == '\\' && !is_escaped;
        is_end
    });
    skip(rest, quote);
    if quote == '\'' {
        return value.replace("\\'", "'").replace('$', "$$");
    }
    let parts = value.split("\\\\");
    let parts = parts.map(|part| part.replace("\\\"", "\"").replace("\\$", "$$"));
    Vec::from_iter(parts).join("\\")
}

fn skip(rest: &mut &str, letter: char) -> bool {
    let after = rest.strip_prefix(letter);
    *rest = after.unwrap_or(rest);
    after.is_some()
}

fn take_until<'a>(rest: &mut &'a str, is_end: impl FnMut(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(is_end).unwrap_or(rest.len()));
    *rest = after;
    taken
}
