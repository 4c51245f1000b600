//! `fpagent secret`: the values that header rules add to guests' requests.

use std::{
    fs::File,
    io::{self, IsTerminal as _},
    path::Path,
};

use client::{ask, change, failure::Failure};
use proto::v1::{CreateSecretRequest, DeleteSecretRequest, ListSecretsRequest};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::{args::egress::SecretCommand, context::Context, limited, text};

/// More than the longest secret takes in UTF-16.
const MAX_INPUT: u64 = 64 << 10;

pub(super) async fn run(context: &Context, command: SecretCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        SecretCommand::Create {
            name,
            file,
            replace,
            owner,
            change,
        } => {
            let value = read(file.as_deref()).map_err(|error| {
                Failure::refused(format!("cannot read the secret: {error}"), "")
            })?;

            let request = CreateSecretRequest {
                value,
                name,
                replace,
                labels: Default::default(),
                owner: owner.owner,
                request_id: change.id(),
            };
            let created = change!(reach, egress.create_secret, request)?;
            context.one(created)
        }
        SecretCommand::Ls { owner } => {
            let request = ListSecretsRequest { owner: owner.owner };
            let listed = ask!(reach, egress.list_secrets, request.clone())?;
            context.list(&listed.secrets)
        }
        SecretCommand::Rm {
            name,
            owner,
            change,
        } => {
            let request = DeleteSecretRequest {
                name,
                owner: owner.owner,
                request_id: change.id(),
            };
            change!(reach, egress.delete_secret, request)?;

            if context.for_people() {
                context.say(format_args!("{} deleted", request.name))
            } else {
                context.data(&serde_json::json!({ "name": request.name, "deleted": true }))
            }
        }
    }
}

/// Reads a value without the white space around it, which HTTP would drop anyway.
fn read(file: Option<&Path>) -> io::Result<String> {
    let bytes = match file {
        Some(path) => limited::read(File::open(path)?, MAX_INPUT)?,
        None if io::stdin().is_terminal() => ask()?.into(),
        None => limited::read(io::stdin(), MAX_INPUT)?,
    };
    Ok(text::decode(&bytes)?.trim().to_owned())
}

/// Reads a line from the terminal without showing it.
fn ask() -> io::Result<String> {
    let before = tcgetattr(io::stdin())?;
    let mut hidden = before.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(io::stdin(), OptionalActions::Now, &hidden)?;
    eprint!("Value: ");
    let mut line = String::new();
    let read = io::stdin().read_line(&mut line);
    tcsetattr(io::stdin(), OptionalActions::Now, &before)?;
    read.map(|_| line)
}
