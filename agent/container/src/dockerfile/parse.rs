//! Converts the result of the parser library, and adds `READY`.

use parse_dockerfile::{self as parsed, Flag, JsonOrStringArray, UnescapedString};

use super::{
    Command, Dockerfile, Instruction, Kind, Problem, Source, Stage, SyntaxError, Transfer,
};

const READY: &str = "READY";

impl Dockerfile {
    /// Parses a Dockerfile. Refuses options and instructions that a build cannot carry out.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        // The library would count positions from after the mark.
        let text = text.trim_start_matches('\u{feff}');
        let known = without_ready(text);
        let parsed = parsed::parse(&known)?;
        let escape = parsed.parser_directives.escape.as_ref();
        let mut file = Self {
            globals: Vec::new(),
            stages: Vec::new(),
            escape: escape.map_or('\\', |escape| escape.value.value),
        };
        let line_at = |offset: usize| text[..offset].matches('\n').count() + 1;
        for instruction in &parsed.instructions {
            if let parsed::Instruction::From(from) = instruction {
                let line = line_at(from.from.span.start);
                let [platform] = options(&from.options, ["platform"])
                    .map_err(|problem| SyntaxError::Line(line, problem))?;
                file.stages.push(Stage {
                    line,
                    name: from.as_.as_ref().map(|(_, name)| word(name)),
                    instructions: Vec::new(),
                    base: word(&from.image),
                    platform,
                });
                continue;
            }
            let (start, kind) = convert(instruction, file.escape);
            let (line, rest) = (line_at(start), &text[start..]);
            let kind = match kind.map_err(|problem| SyntaxError::Line(line, problem))? {
                Kind::Run(command) if is_ready(rest) => Kind::Ready(command),
                other => other,
            };
            let text = rest.lines().next().unwrap_or_default().trim().to_owned();
            let list = file
                .stages
                .last_mut()
                .map_or(&mut file.globals, |stage| &mut stage.instructions);
            list.push(Instruction { line, text, kind });
        }
        Ok(file)
    }
}

/// Replaces each `READY` by a `RUN` of the same length. The parser's errors tell where an instruction begins, so the
/// word stays unchanged in continued lines and here-documents.
fn without_ready(text: &str) -> String {
    let mut text = text.to_owned();
    while let Some(error) = parsed::parse(&text).err() {
        let before = text
            .split_inclusive('\n')
            .take(error.line().saturating_sub(1));
        let rest = text[before.map(str::len).sum()..].trim_start();
        if !is_ready(rest) {
            break;
        }
        let start = text.len() - rest.len();
        text.replace_range(start..start + READY.len(), "RUN  ");
    }
    text
}

fn is_ready(text: &str) -> bool {
    let first = text.split(char::is_whitespace).next();
    first.is_some_and(|first| first.eq_ignore_ascii_case(READY))
}

/// Returns also the instruction's position.
fn convert(instruction: &parsed::Instruction<'_>, escape: char) -> (usize, Result<Kind, Problem>) {
    use parsed::Instruction as Is;
    let (keyword, kind) = match instruction {
        Is::Arg(one) => (&one.arg, Ok(Kind::Arg(word(&one.arguments)))),
        Is::Env(one) => (&one.env, Ok(Kind::Env(word(&one.arguments)))),
        Is::Workdir(one) => (&one.workdir, Ok(Kind::Workdir(word(&one.arguments)))),
        Is::User(one) => (&one.user, Ok(Kind::User(word(&one.arguments)))),
        Is::Stopsignal(one) => (&one.stopsignal, Ok(Kind::StopSignal(word(&one.arguments)))),
        Is::Expose(one) => (&one.expose, Ok(Kind::Expose(words(&one.arguments)))),
        Is::Shell(one) => (&one.shell, Ok(Kind::Shell(words(&one.arguments)))),
        Is::Volume(one) => match &one.arguments {
            JsonOrStringArray::Json(list) => (&one.volume, Ok(Kind::Volume(words(&list.value)))),
            JsonOrStringArray::String(list) => (&one.volume, Ok(Kind::Volume(words(list)))),
        },
        Is::Cmd(one) => (&one.cmd, command(&one.arguments, escape).map(Kind::Cmd)),
        Is::Entrypoint(one) => (
            &one.entrypoint,
            command(&one.arguments, escape).map(Kind::Entrypoint),
        ),
        Is::Run(one) => (&one.run, run(one, escape).map(Kind::Run)),
        Is::Copy(one) => (
            &one.copy,
            transfer(false, &one.options, &one.src, &one.dest),
        ),
        Is::Add(one) => (&one.add, transfer(true, &one.options, &one.src, &one.dest)),
        Is::Label(one) => (&one.label, Ok(Kind::Ignored)),
        Is::Maintainer(one) => (&one.maintainer, Ok(Kind::Ignored)),
        Is::Healthcheck(one) => (&one.healthcheck, Ok(Kind::Ignored)),
        Is::Onbuild(one) => (&one.onbuild, unsupported("ONBUILD")),
        _ => return (0, unsupported("an instruction of this file")),
    };
    (keyword.span.start, kind)
}

fn unsupported<T>(what: &str) -> Result<T, Problem> {
    Err(Problem::Unsupported(what.to_owned()))
}

fn word(word: &UnescapedString<'_>) -> String {
    word.value.to_string()
}

fn words(list: &[UnescapedString<'_>]) -> Vec<String> {
    list.iter().map(word).collect()
}

/// Returns the values of the `known` options. Fails if there are others.
fn options<const N: usize>(
    given: &[Flag<'_>],
    known: [&str; N],
) -> Result<[Option<String>; N], Problem> {
    let mut values = [const { None }; N];
    for Flag { name, value, .. } in given {
        let Some(place) = known.iter().position(|known| *known == name.value) else {
            return unsupported(&format!("--{}", name.value));
        };
        values[place] = Some(value.as_ref().map(word).unwrap_or_default());
    }
    Ok(values)
}

fn command(command: &parsed::Command<'_>, escape: char) -> Result<Command, Problem> {
    match command {
        parsed::Command::Exec(list) => Ok(Command::Exec(words(&list.value))),
        parsed::Command::Shell(text) => {
            // Docker joins continued lines itself, and drops comments and empty lines between them.
            let is_kept = |line: &&str| !matches!(line.trim().chars().next(), None | Some('#'));
            let lines = text.value.lines().filter(is_kept);
            let parts = lines.map(|line| line.trim_end().strip_suffix(escape).unwrap_or(line));
            Ok(Command::Shell(parts.collect()))
        }
        _ => unsupported("this form of a command"),
    }
}

fn run(run: &parsed::RunInstruction<'_>, escape: char) -> Result<Command, Problem> {
    let [] = options(&run.options, [])?;
    let command = command(&run.arguments, escape)?;
    let (Command::Shell(rest), [document]) = (&command, &run.here_docs[..]) else {
        return Ok(command);
    };
    let body = document.value.to_string();
    Ok(match rest.trim() {
        "" if body.starts_with("#!") => Command::Script(body),
        "" => Command::Shell(body),
        // The library does not keep the delimiter.
        rest => {
            let quote = if document.expand { "" } else { "'" };
            Command::Shell(format!(
                "<<{quote}FORKYPIG_END{quote} {rest}\n{body}FORKYPIG_END\n"
            ))
        }
    })
}

fn transfer(
    is_add: bool,
    given: &[Flag<'_>],
    sources: &[parsed::Source<'_>],
    destination: &UnescapedString<'_>,
) -> Result<Kind, Problem> {
    // `--link` only changes how Docker caches layers.
    let own = if is_add { "checksum" } else { "from" };
    let [own, owner, mode, _link] = options(given, [own, "chown", "chmod", "link"])?;
    let (checksum, from) = if is_add { (own, None) } else { (None, own) };
    let source = |source: &parsed::Source<'_>| match source {
        parsed::Source::Path(path) => Ok(Source::Path(word(path))),
        parsed::Source::HereDoc(text)
            if sources.len() == 1 && !destination.value.ends_with('/') =>
        {
            Ok(Source::Text {
                content: text.value.to_string(),
                expands: text.expand,
            })
        }
        _ => unsupported("a here-document that is copied into a folder"),
    };
    Ok(Kind::Copy(Transfer {
        is_add,
        sources: sources.iter().map(source).collect::<Result<_, _>>()?,
        destination: word(destination),
        from,
        owner,
        mode,
        checksum,
    }))
}
