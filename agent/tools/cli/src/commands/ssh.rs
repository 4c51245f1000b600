//! `fpagent ssh` and `ssh-config`: set OpenSSH up to start [`server`] as its proxy command. SSH then never leaves this
//! computer: the server turns it into calls of the API, with the caller's certificate or key.

mod program;
mod server;
mod session;
mod tunnel;

use std::{ffi::OsString, os::unix::process::CommandExt as _, path, process::Command};

use client::failure::Failure;
use sha2::{Digest as _, Sha256};

pub(crate) use self::server::serve;
use crate::{
    args::ssh::{ConfigArgs, SshArgs},
    context::Context,
    destination::Destination,
};

/// The server is a child of `ssh`, and has a new key each time. There is nothing to verify, and nothing to remember.
const SETTINGS: [&str; 3] = [
    "StrictHostKeyChecking no",
    "UserKnownHostsFile /dev/null",
    // Hides the notice about the new key.
    "LogLevel ERROR",
];

const DEFAULT_USER: &str = "User root";
/// Keeps `fpagent ssh` from the connections that the user's settings share, whatever their paths contain.
const NO_SHARING: &str = "ControlPath none";
/// The options of `ssh` that take a value.
const VALUE_OPTIONS: &[u8] = b"BbcDEeFIiJLlmOoPpQRSWw";

pub(crate) fn connect(context: &Context, args: SshArgs) -> Result<(), Failure> {
    let (user, vm) = args
        .destination
        .rsplit_once('@')
        .unwrap_or(("", &args.destination));

    let vm = &crate::project::vm_name(vm).map_err(|problem| Failure::usage(problem, ""))?;
    let proxy = proxy_command(context, &quoted(vm)?)?;
    let (options, command) = args.arguments.split_at(count_options(&args.arguments));

    // The first value of a setting wins, and all of these come before the user's files.
    let mut ssh = Command::new("ssh");
    if !user.is_empty() {
        ssh.args(["-l", user]);
    }
    ssh.args(["-o", &proxy]);
    for setting in SETTINGS {
        ssh.args(["-o", setting]);
    }
    ssh.args(options);
    ssh.args(["-o", DEFAULT_USER, "-o", NO_SHARING]);

    let error = ssh.arg(host_name(vm, &proxy)).args(command).exec();
    Err(Failure::refused(
        format!("cannot run ssh: {error}"),
        "install OpenSSH's client, or use `fpagent exec -it`",
    ))
}

/// Returns the number of arguments before the command.
fn count_options(arguments: &[OsString]) -> usize {
    let mut count = 0;
    while let Some([b'-', letters @ ..]) = arguments.get(count).map(|word| word.as_encoded_bytes())
        && !matches!(letters, [] | [b'-'])
    {
        let with_value = letters
            .iter()
            .position(|letter| VALUE_OPTIONS.contains(letter));
        let words = if with_value == Some(letters.len() - 1) {
            2
        } else {
            1
        };
        // An option that lacks its value stays last, where `ssh` reports it.
        if count + words > arguments.len() {
            break;
        }
        count += words;
    }
    count
}

/// Returns a name that neither a real host nor a VM of another cluster has. OpenSSH finds settings and shared connections by it.
fn host_name(vm: &str, proxy: &str) -> String {
    let name = vm.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let hash = Sha256::digest(proxy);
    let digits = String::from_iter(hash[..6].iter().map(|byte| format!("{byte:02x}")));
    format!("{}.{digits}.invalid", name.trim_start_matches('-'))
}

pub(crate) fn config(context: &Context, args: &ConfigArgs) -> Result<(), Failure> {
    credentials::names::check_name(&args.domain)
        .map_err(|error| Failure::usage(error, "choose another --domain"))?;

    if let Destination::Gateway { login: None, .. } = context.destination()? {
        eprintln!(
            "fpagent: warning: these settings need FORKYPIG_KEY, which editors lack; use `fpagent login` instead"
        );
    }

    let proxy = proxy_command(context, "'%n'")?;
    context.say(format_args!("Host *.{}\n    {proxy}", args.domain))?;
    for setting in [DEFAULT_USER].into_iter().chain(SETTINGS) {
        context.say(format_args!("    {setting}"))?;
    }
    Ok(())
}

/// Returns the setting that starts the server. Editors run it without the user's variables and folder.
fn proxy_command(context: &Context, host: &str) -> Result<String, Failure> {
    let program = quoted(&portable::sys::program::own_path()?.to_string_lossy())?;
    let [option, cluster] = context.destination()?.options();

    let mut setting = format!(
        "ProxyCommand {program} ssh-server {option} {}",
        quoted(&cluster)?
    );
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
    fn options_end_where_ssh_ends_them() {
        for (line, count) in [
            ("ls -l", 0),
            ("-l bob ls -l", 2),
            ("-tlbill ls", 1),
            ("-NL 1:a:2 -v", 3),
            ("-t -- -x", 1),
            ("-t -l", 1),
        ] {
            let arguments = Vec::from_iter(line.split(' ').map(OsString::from));
            assert_eq!(count_options(&arguments), count, "{line}");
        }
    }

    #[test]
    fn words_stay_words_in_the_proxy_command() {
        assert_eq!(quoted("/My Files/100%h").unwrap(), "'/My Files/100%%h'");
        assert_eq!(quoted("a;b").unwrap(), "'a;b'");
        assert!(quoted("a\nHost *").is_err());
    }
}
