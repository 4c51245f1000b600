//! Removes quotes and replaces variables in the arguments of an instruction.

use std::{collections::BTreeMap, iter::Peekable, str::Chars};

use glob::Pattern;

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
            word += &self.piece(next)?;
        }
        Ok(word)
    }

    /// Reads the piece of a word that begins with `first`.
    fn piece(&mut self, first: char) -> Result<String, Problem> {
        match first {
            '$' => self.variable(),
            '"' => self.quoted(Some('"')),
            '\'' => {
                let text = self.take(|next| next != '\'');
                self.rest
                    .next()
                    .map(|_| text)
                    .ok_or(Problem::Unclosed('\''))
            }
            _ if first == self.escape => Ok(self.rest.next().into_iter().collect()),
            _ => Ok(first.into()),
        }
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
                    let special = [Some('$'), Some(escape), end];
                    let escaped = self.rest.next_if(|next| special.contains(&Some(*next)));
                    word.push(escaped.unwrap_or(escape));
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
        let result = match operator {
            '#' | '%' | '/' => self.edit(operator, &value.unwrap_or_default()),
            '-' => self.operand().map(|other| value.unwrap_or(other)),
            '+' => self
                .operand()
                .map(|other| value.map(|_| other).unwrap_or_default()),
            '?' => self
                .operand()
                .and_then(|other| value.ok_or(Problem::Unset(name, other))),
            _ => Err(Problem::Unsupported(format!("${{{name}{operator}…}}"))),
        };
        self.depth -= 1;
        result
    }

    /// Reads the rest of `${…}`.
    fn operand(&mut self) -> Result<String, Problem> {
        let word = self.until(|next| next == '}')?;
        self.rest.next().map(|_| word).ok_or(Problem::Unclosed('}'))
    }

    /// Reads the rest of `${NAME#…}`, `${NAME%…}` or `${NAME/…/…}`, and applies it to `value`.
    fn edit(&mut self, operator: char, value: &str) -> Result<String, Problem> {
        let is_doubled = self.rest.next_if_eq(&operator).is_some();
        let pattern = self.pattern(operator == '/')?;
        self.rest.next_if_eq(&'/');
        let replacement = self.operand()?;

        if operator == '#' {
            let mut ends = boundaries(value).filter(|end| pattern.matches(&value[..*end]));
            let end = if is_doubled {
                ends.next_back()
            } else {
                ends.next()
            };
            return Ok(value[end.unwrap_or(0)..].to_owned());
        }

        if operator == '%' {
            let mut starts = boundaries(value).filter(|start| pattern.matches(&value[*start..]));
            let start = if is_doubled {
                starts.next()
            } else {
                starts.next_back()
            };
            return Ok(value[..start.unwrap_or(value.len())].to_owned());
        }

        let mut edited = String::new();
        let mut done = 0;
        for start in boundaries(value) {
            let mut ends = boundaries(value)
                .rev()
                .take_while(|end| *end > start && start >= done);
            if let Some(end) = ends.find(|end| pattern.matches(&value[start..*end])) {
                edited.extend([&value[done..start], &replacement]);
                done = end;
                if !is_doubled {
                    break;
                }
            }
        }
        Ok(edited + &value[done..])
    }

    /// Reads a pattern with the wildcards `*` and `?`.
    fn pattern(&mut self, ends_at_slash: bool) -> Result<Pattern, Problem> {
        let mut pattern = String::new();
        let ends = if ends_at_slash { "}/" } else { "}" };
        while let Some(next) = self.rest.next_if(|next| !ends.contains(*next)) {
            match next {
                // The library has another meaning for `**`.
                '*' if pattern.ends_with('*') => {}
                '*' | '?' => pattern.push(next),
                _ => pattern += &Pattern::escape(&self.piece(next)?),
            }
        }
        Pattern::new(&pattern).map_err(|_| Problem::Expected("a pattern"))
    }

    fn take(&mut self, fits: fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.rest.next_if(|next| fits(*next))).collect()
    }
}

/// The indexes at which a text can be split.
fn boundaries(value: &str) -> impl DoubleEndedIterator<Item = usize> {
    (0..=value.len()).filter(|at| value.is_char_boundary(*at))
}
