//! Splits a Dockerfile into instructions: joins continued lines, drops comments, and collects here-documents.

use super::{Problem, SyntaxError};

/// The text of one instruction.
#[derive(Debug, Clone)]
pub(super) struct Line {
    /// The number of its first line.
    pub number: usize,
    pub first: String,
    /// Its first word, in capitals.
    pub keyword: String,
    /// The rest, without here-documents.
    pub rest: String,
    pub documents: Vec<Document>,
}

/// A here-document.
#[derive(Debug, Clone)]
pub(super) struct Document {
    /// The word that begins it, such as `<<-"END"`.
    pub word: String,
    /// The delimiter, without quotes.
    pub name: String,
    /// Its lines as they were written.
    written: String,
}

impl Document {
    /// The lines, without the tabs that `<<-` removes.
    pub fn content(&self) -> String {
        let lines = self.written.split_inclusive('\n');
        lines.map(|line| self.without_indent(line)).collect()
    }

    /// Whether variables are replaced.
    pub fn expands(&self) -> bool {
        !self.word.contains(['"', '\''])
    }

    fn without_indent<'a>(&self, line: &'a str) -> &'a str {
        if self.word.contains("<<-") {
            line.trim_start_matches('\t')
        } else {
            line
        }
    }
}

impl Line {
    /// Appends the here-documents to `command`, as a shell expects them.
    pub fn with_documents(&self, command: &str) -> String {
        let mut text = command.to_owned();
        for document in &self.documents {
            text.extend(["\n", &document.written, &document.name]);
        }
        text
    }
}

/// Returns the character of the directive `# escape=`.
pub(super) fn escape(text: &str) -> Result<char, SyntaxError> {
    let directives = text.lines().map_while(|line| {
        let (name, value) = line.trim().strip_prefix('#')?.split_once('=')?;
        let name = name.trim().to_ascii_lowercase();
        ["syntax", "escape", "check"]
            .contains(&&*name)
            .then(|| (name, value.trim()))
    });
    match (1..)
        .zip(directives)
        .find(|(_, (name, _))| name == "escape")
    {
        None | Some((_, (_, "\\"))) => Ok('\\'),
        Some((_, (_, "`"))) => Ok('`'),
        Some((line, _)) => Err(SyntaxError::Line(line, Problem::Expected("\\ or `"))),
    }
}

pub(super) fn split(text: &str, escape: char) -> Result<Vec<Line>, SyntaxError> {
    let mut rest = (1..).zip(text.lines());
    let mut all = Vec::new();
    while let Some((number, first)) = rest.find(has_text) {
        let mut joined = String::new();
        let mut last = first.trim_start();
        while let Some(start) = continued(last, escape) {
            joined += start;
            last = rest.find(has_text).map_or("", |(_, line)| line);
        }
        joined += last;
        let (keyword, arguments) = first_word(&joined);

        let mut documents = Vec::new();
        for mut document in announced(&joined, escape) {
            loop {
                let Some((_, line)) = rest.next() else {
                    let problem = Problem::UnendedDocument(document.name);
                    return Err(SyntaxError::Line(number, problem));
                };
                if document.without_indent(line) == document.name {
                    break;
                }
                document.written.extend([line, "\n"]);
            }
            documents.push(document);
        }

        all.push(Line {
            number,
            first: first.trim().to_owned(),
            keyword: keyword.to_ascii_uppercase(),
            rest: arguments.to_owned(),
            documents,
        });
    }
    Ok(all)
}

/// False for a numbered line that is empty or a comment.
fn has_text((_, line): &(usize, &str)) -> bool {
    !matches!(line.trim().chars().next(), None | Some('#'))
}

/// Returns a line without its last character, if that continues it.
fn continued(line: &str, escape: char) -> Option<&str> {
    let start = line.trim_end_matches([' ', '\t']).strip_suffix(escape)?;
    (!start.ends_with(escape)).then_some(start)
}

/// Returns the first word of a text, and the rest.
fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim();
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// Returns the here-documents that an instruction announces, without their lines.
fn announced(instruction: &str, escape: char) -> Vec<Document> {
    let (keyword, rest) = first_word(instruction);
    let (keyword, rest) = if keyword.eq_ignore_ascii_case("ONBUILD") {
        first_word(rest)
    } else {
        (keyword, rest)
    };
    if !["RUN", "READY", "COPY", "ADD"].contains(&&*keyword.to_ascii_uppercase()) {
        return Vec::new();
    }
    words(rest, escape)
        .filter_map(|word| document_of(word, rest))
        .collect()
}

/// The empty here-document that `word`, one of `arguments`, announces.
fn document_of(word: &str, arguments: &str) -> Option<Document> {
    let name = word.trim_start_matches(|one: char| one.is_ascii_digit());
    let name = name.strip_prefix("<<")?;
    let name = name.strip_prefix('-').unwrap_or(name).trim_start();
    let name = name.replace(['"', '\''], "");
    // `$(( 1 << 2 ))` is a shift.
    let is_shift = word.contains(char::is_whitespace) && arguments.contains("$((");
    (!name.is_empty() && !name.contains('<') && !is_shift).then(|| Document {
        word: word.to_owned(),
        name,
        written: String::new(),
    })
}

/// Splits a text at white space outside quotes, and keeps the quotes. `<< END` is one word.
pub(super) fn words(mut text: &str, escape: char) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        text = text.trim_start();
        let mut quote = None;
        let mut is_escaped = false;
        let end = text.char_indices().find(|(at, next)| {
            match (quote, *next) {
                _ if std::mem::take(&mut is_escaped) => {}
                (Some(open), next) if open == next => quote = None,
                (None | Some('"'), next) if next == escape => is_escaped = true,
                (None, '"' | '\'') => quote = Some(*next),
                (None, next) if next.is_whitespace() => {
                    return !matches!(text[..*at].trim_end(), "<<" | "<<-");
                }
                _ => {}
            }
            false
        });
        let word;
        (word, text) = text.split_at(end.map_or(text.len(), |(at, _)| at));
        (!word.is_empty()).then_some(word)
    })
}
