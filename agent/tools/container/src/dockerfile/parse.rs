//! Parses the arguments of instructions.

use super::{
    Dockerfile, Instruction, InstructionKind, Problem, RunCommand, Stage, SyntaxError, Transfer,
    TransferSource,
    lines::{self, Line, words},
};

impl Dockerfile {
    /// Parses a Dockerfile. Refuses options and instructions that a build cannot carry out.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        Self::parse_with(text, instruction)
    }

    /// Parses a Dockerfile only to learn its images and sources. Drops the platforms and the options that our builds lack,
    /// because Docker may be the one that builds it.
    pub fn parse_for_docker(text: &str) -> Result<Self, SyntaxError> {
        let mut file = Self::parse_with(text, without_unsupported_options)?;
        file.stages
            .iter_mut()
            .for_each(|stage| stage.platform = None);
        Ok(file)
    }

    fn parse_with(
        text: &str,
        instruction: fn(&Line, char) -> Result<Instruction, Problem>,
    ) -> Result<Self, SyntaxError> {
        let text = text.trim_start_matches('\u{feff}');
        let mut file = Self {
            globals: Vec::new(),
            stages: Vec::new(),
            escape: lines::escape(text)?,
        };

        for line in lines::split(text, file.escape)? {
            let at_line = |problem| SyntaxError::Line(line.number, problem);
            if line.keyword == "FROM" {
                file.stages
                    .push(stage(&line, file.escape).map_err(at_line)?);
                continue;
            }
            let instruction = instruction(&line, file.escape).map_err(at_line)?;
            match file.stages.last_mut() {
                Some(stage) => stage.instructions.push(instruction),
                None if line.keyword == "ARG" => file.globals.push(instruction),
                None => return Err(at_line(Problem::Expected("FROM"))),
            }
        }

        if file.stages.is_empty() {
            Err(SyntaxError::Line(1, Problem::Expected("FROM")))
        } else {
            Ok(file)
        }
    }
}

impl Instruction {
    /// Parses an instruction that `ONBUILD` has stored in an image.
    pub fn trigger(text: &str) -> Result<Self, Problem> {
        let lines = lines::split(text, '\\').map_err(|SyntaxError::Line(_, problem)| problem)?;
        match &lines[..] {
            [line] if !["FROM", "ONBUILD"].contains(&&*line.keyword) => instruction(line, '\\'),
            _ => Err(Problem::Expected(
                "one instruction other than FROM and ONBUILD",
            )),
        }
    }
}

fn stage(line: &Line, escape: char) -> Result<Stage, Problem> {
    let (mut options, rest) = Options::split(&line.rest, escape);
    let platform = options.one("platform");
    options.end()?;
    let (base, name) = match words(rest, escape).collect::<Vec<_>>()[..] {
        [base] => (base, None),
        [base, word, name] if word.eq_ignore_ascii_case("as") => (base, Some(name.to_owned())),
        _ => return Err(Problem::Expected("FROM IMAGE [AS NAME]")),
    };
    Ok(Stage {
        line: line.number,
        name,
        instructions: Vec::new(),
        base: base.to_owned(),
        platform,
    })
}

fn instruction(line: &Line, escape: char) -> Result<Instruction, Problem> {
    let rest = line.rest.clone();
    let kind = match &*line.keyword {
        "CMD" => InstructionKind::Cmd(command(line, &rest)),
        "ENTRYPOINT" => InstructionKind::Entrypoint(command(line, &rest)),
        "ARG" => InstructionKind::Arg(rest),
        "ENV" => InstructionKind::Env(rest),
        "WORKDIR" => InstructionKind::Workdir(rest),
        "USER" => InstructionKind::User(rest),
        "STOPSIGNAL" => InstructionKind::StopSignal(rest),
        "EXPOSE" => InstructionKind::Expose(list(&rest, escape)),
        "VOLUME" => InstructionKind::Volume(list(&rest, escape)),
        "SHELL" => {
            let shell = json(&rest).filter(|shell| !shell.is_empty());
            InstructionKind::Shell(shell.ok_or(Problem::Expected("a JSON list of words"))?)
        }
        "RUN" => run(line, escape)?,
        "READY" => InstructionKind::Ready(command(line, &rest)),
        "COPY" | "ADD" => InstructionKind::Copy(transfer(line, escape)?),
        "ONBUILD" => {
            let trigger = line.with_documents(&rest);
            Instruction::trigger(&trigger)?;
            InstructionKind::OnBuild(trigger)
        }
        "LABEL" | "MAINTAINER" | "HEALTHCHECK" => InstructionKind::Ignored,
        other => return Err(Problem::UnknownInstruction(other.to_owned())),
    };

    if line.rest.is_empty()
        && !matches!(
            kind,
            InstructionKind::Cmd(_) | InstructionKind::Entrypoint(_)
        )
    {
        return Err(Problem::Expected("an argument"));
    }
    Ok(Instruction {
        line: line.number,
        text: line.first.clone(),
        kind,
    })
}

fn without_unsupported_options(line: &Line, escape: char) -> Result<Instruction, Problem> {
    let mut line = line.clone();
    loop {
        let result = instruction(&line, escape);
        let Err(Problem::Unsupported(option)) = &result else {
            return result;
        };
        let Some(word) = words(&line.rest, escape).find(|word| word.starts_with(option)) else {
            return result;
        };
        line.rest = line.rest.replacen(word, "", 1).trim_start().to_owned();
    }
}

fn json(text: &str) -> Option<Vec<String>> {
    serde_json::from_str(text).ok()
}

fn list(text: &str, escape: char) -> Vec<String> {
    json(text).unwrap_or_else(|| words(text, escape).map(str::to_owned).collect())
}

fn command(line: &Line, text: &str) -> RunCommand {
    match (json(text), &line.documents[..]) {
        (Some(words), _) => RunCommand::Exec(words),
        (None, [document]) if document.word == text => match document.content() {
            script if script.starts_with("#!") => RunCommand::Script(script),
            commands => RunCommand::Shell(commands),
        },
        (None, _) if text.is_empty() => RunCommand::Exec(Vec::new()),
        (None, _) => RunCommand::Shell(line.with_documents(text)),
    }
}

fn run(line: &Line, escape: char) -> Result<InstructionKind, Problem> {
    let (mut options, rest) = Options::split(&line.rest, escape);
    let mounts = options.all("mount");
    let is_offline = match options.one("network").as_deref() {
        None | Some("default" | "host") => false,
        Some("none") => true,
        Some(_) => return Err(Problem::Expected("--network=default, none or host")),
    };
    // Root may do anything in a VM.
    options.one("security");
    options.end()?;
    Ok(InstructionKind::Run {
        command: command(line, rest),
        mounts,
        is_offline,
    })
}

fn transfer(line: &Line, escape: char) -> Result<Transfer, Problem> {
    let (mut options, rest) = Options::split(&line.rest, escape);
    let mut paths = list(rest, escape);
    let destination = if paths.len() >= 2 { paths.pop() } else { None };
    let mut documents = line.documents.iter().peekable();
    let sources =
        paths.into_iter().map(
            |path| match documents.next_if(|document| document.word == path) {
                None => TransferSource::Path(path),
                Some(document) => TransferSource::Text {
                    name: document.name.clone(),
                    content: document.content(),
                    expands: document.expands(),
                },
            },
        );

    let mut transfer = Transfer {
        is_add: line.keyword == "ADD",
        sources: sources.collect(),
        destination: destination.ok_or(Problem::Expected("a source and a destination"))?,
        owner: options.one("chown"),
        mode: options.one("chmod"),
        excludes: options.all("exclude"),
        ..Transfer::default()
    };
    if transfer.is_add {
        transfer.checksum = options.one("checksum");
        transfer.unpacks = options.switch("unpack")?;
        transfer.keeps_git_folder = options.switch("keep-git-dir")? == Some(true);
    } else {
        transfer.from = options.one("from");
        transfer.keeps_parents = options.switch("parents")? == Some(true);
    }
    // This only changes how Docker caches layers.
    options.switch("link")?;
    options.end().map(|()| transfer)
}

/// The options of an instruction that nobody has taken yet: names and values.
struct Options<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Options<'a> {
    /// Returns also the text after the options.
    fn split(mut text: &'a str, escape: char) -> (Self, &'a str) {
        let mut all = Vec::new();
        while let Some(word) = words(text, escape).next()
            && let Some(option) = word.strip_prefix("--")
        {
            text = text[word.len()..].trim_start();
            if option.is_empty() {
                break;
            }
            all.push(option.split_once('=').unwrap_or((option, "")));
        }
        (Self(all), text)
    }

    fn all(&mut self, name: &str) -> Vec<String> {
        let taken = self.0.extract_if(.., |option| option.0 == name);
        taken.map(|(_, value)| value.to_owned()).collect()
    }

    fn one(&mut self, name: &str) -> Option<String> {
        self.all(name).pop()
    }

    fn switch(&mut self, name: &str) -> Result<Option<bool>, Problem> {
        self.one(name).as_deref().map(boolean).transpose()
    }

    /// Fails if an option is left.
    fn end(self) -> Result<(), Problem> {
        match self.0.first() {
            Some((name, _)) => Err(Problem::Unsupported(format!("--{name}"))),
            None => Ok(()),
        }
    }
}

/// Parses the value of a switch. A switch without a value is on.
pub(super) fn boolean(text: &str) -> Result<bool, Problem> {
    match &*text.to_ascii_lowercase() {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(Problem::Expected("true or false")),
    }
}
