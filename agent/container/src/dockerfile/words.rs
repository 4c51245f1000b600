//! Removes quotes and replaces variables in the arguments of an instruction.

use std::{collections::BTreeMap, iter::Peekable, str::Chars};

use super::Problem;

/// Limit for `${…}` in `${…}`.
const DEEPEST: usize = 32;

/// The text that is still to be read.
pub(super) struct Words<'a> {
    rest: Peekable<Chars<'a>>,
    variables: &'a BTreeMap<String, String>,
    escape: char,
    depth: usize,
}

impl<'a> Words<'a> {
    pub fn new(text: &'a str, variables: &'a BTreeMap<String, String>, escape: char) -> Self {
        Self {
            rest: text.chars().peekable(),
            variables,
            escape,
            depth: 0,
        }
    }

    /// Reads all of the text as one word.
    pub fn whole(mut self) -> Result<String, Problem> {
        self.until(|_| false)
    }

    /// Splits the text at white space outside quotes. Values of variables are not split.
    pub fn split(mut self) -> Result<Vec<String>, Problem> {
        let mut words = Vec::new();
        while self.rest.peek().is_some() {
            if self.rest.next_if(|next| next.is_whitespace()).is_none() {
                words.push(self.until(char::is_whitespace)?);
            }
        }
        Ok(words)
    }

    /// Reads a here-document, in which quotes are ordinary characters.
    pub fn document(mut self) -> Result<String, Problem> {
        self.quoted(None)
    }

    fn until(&mut self, ends: fn(char) -> bool) -> Result<String, Problem> {
        let mut word = String::new();
        while let Some(next) = self.rest.next_if(|next| !ends(*next)) {
            match next {
                '$' => word += &self.variable()?,
                '"' => word += &self.quoted(Some('"'))?,
                '\'' => {
                    word += &self.take(|next| next != '\'');
                    self.rest.next().ok_or(Problem::Unclosed('\''))?;
                }
                _ if next == self.escape => word.extend(self.rest.next()),
                _ => word.push(next),
            }
        }
        Ok(word)
    }

    /// Reads up to the quote `end`, or to the end of the text.
    fn quoted(&mut self, end: Option<char>) -> Result<String, Problem> {
        let mut word = String::new();
        loop {
            match self.rest.next() {
                next if next == end => return Ok(word),
                None => return Err(Problem::Unclosed('"')),
                Some('$') => word += &self.variable()?,
                Some(escape) if escape == self.escape => {
                    let is_special =
                        |next: &char| [Some('$'), Some(escape), end].contains(&Some(*next));
                    word.push(self.rest.next_if(is_special).unwrap_or(escape));
                }
                Some(next) => word.push(next),
            }
        }
    }

    /// Reads what follows a `$`.
    fn variable(&mut self) -> Result<String, Problem> {
        let has_braces = self.rest.next_if_eq(&'{').is_some();
        let name = self.take(|next| next.is_alphanumeric() || next == '_');
        if !has_braces && name.is_empty() {
            return Ok("$".to_owned());
        }
        let mut value = self.variables.get(&name).cloned();
        if !has_braces || self.rest.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default());
        }
        if self.rest.next_if_eq(&':').is_some() {
            value = value.filter(|value| !value.is_empty());
        }
        let operator = self.rest.next().ok_or(Problem::Unclosed('}'))?;
        if self.depth == DEEPEST {
            return Err(Problem::Unsupported("such deep nesting".to_owned()));
        }
        self.depth += 1;
        let other = self.until(|next| next == '}')?;
        self.depth -= 1;
        self.rest.next().ok_or(Problem::Unclosed('}'))?;
        match operator {
            '-' => Ok(value.unwrap_or(other)),
            '+' => Ok(value.map(|_| other).unwrap_or_default()),
            '?' => value.ok_or(Problem::Unset(name, other)),
            _ => Err(Problem::Unsupported(format!("${{{name}{operator}…}}"))),
        }
    }

    fn take(&mut self, fits: fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.rest.next_if(|next| fits(*next))).collect()
    }
}
