//! `fpagent ssh` and `ssh-config`: set OpenSSH up to start [`server`] as its proxy command. SSH then never leaves this
//! computer: the server turns it into calls of the API, with the caller's certificate.

mod server;
mod session;

use std::{env, os::unix::process::CommandExt as _, path, process::Command};

use client::failure::Failure;

pub(crate) use self::server::serve;
use crate::{
    args::ssh::{ConfigArgs, SshArgs},
    context::Context,
};

/// The server is a child of `ssh`, and has a new key each time. There is nothing to verify, and nothing to remember.
const SETTINGS: [&str; 4] = [
    "User root",
    "StrictHostKeyChecking no",
    "UserKnownHostsFile /dev/null",
    // Hides the notice about the new key.
    "LogLevel ERROR",
];

pub(crate) fn connect(context: &Context, args: SshArgs) -> Result<(), Failure> {
    let (user, vm) = args
        .destination
        .rsplit_once('@')
        .unwrap_or(("", &args.destination));

    // The first value of a setting wins.
    let mut ssh = Command::new("ssh");
    if !user.is_empty() {
        ssh.args(["-l", user]);
    }
    ssh.args(["-o", &proxy_command(context, &quoted(vm)?)?]);
    for setting in SETTINGS {
        ssh.args(["-o", setting]);
    }

    let host = vm.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let error = ssh
        .arg(host.trim_start_matches('-'))
        .args(args.arguments)
        .exec();
    Err(Failure::refused(
        format!("cannot run ssh: {error}"),
        "install OpenSSH's client, or use `fpagent exec -it`",
    ))
}

pub(crate) fn config(context: &Context, args: &ConfigArgs) -> Result<(), Failure> {
    trust::names::check_name(&args.domain)
        .map_err(|error| Failure::usage(error, "choose another --domain"))?;

    let proxy = proxy_command(context, "'%n'")?;
    context.say(format_args!("Host *.{}\n    {proxy}", args.domain))?;
    for setting in SETTINGS {
        context.say(format_args!("    {setting}"))?;
    }
    Ok(())
}

/// Returns the setting that starts the server. Editors run it without the user's variables and folder.
fn proxy_command(context: &Context, host: &str) -> Result<String, Failure> {
    let program = quoted(&env::current_exe()?.to_string_lossy())?;
    let addresses = context.global.addr.iter().map(ToString::to_string);
    let addresses = quoted(&Vec::from_iter(addresses).join(","))?;

    let mut setting = format!("ProxyCommand {program} ssh-server --addr {addresses}");
    if let Some(folder) = &context.global.certs {
        let folder = quoted(&path::absolute(folder)?.to_string_lossy())?;
        setting += &format!(" --certs {folder}");
    }
    Ok(format!("{setting} -- {host}"))
}

/// Quotes a word for the shell that OpenSSH starts, and for OpenSSH's own `%`.
fn quoted(word: &str) -> Result<String, Failure> {
    match shlex::try_quote(word) {
        Ok(quoted) if !word.contains(char::is_control) => Ok(quoted.replace('%', "%%")),
        _ => Err(Failure::usage(
            format!("{word:?} has a control character"),
            "",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_stay_words_in_the_proxy_command() {
        assert_eq!(quoted("/My Files/100%h").unwrap(), "'/My Files/100%%h'");
        assert_eq!(quoted("a;b").unwrap(), "'a;b'");
        assert!(quoted("a\nHost *").is_err());
    }
}
