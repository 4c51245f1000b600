//! `fpagent login` and `logout`.

use std::io::{self, IsTerminal as _, Read as _};

use client::{ask, failure::Failure, gateway::GatewayUrl, reach::Reach};
use credentials::{api_key, certificate::certificate_pem};
use proto::v1::GetSessionRequest;
use serde::Serialize;

use crate::{
    args::login::LoginArgs,
    context::Context,
    destination::{is_administrator_of_host, variable},
    logins::{Login, Logins, read_authorities},
    output::{Column, Row, column, printable},
    terminal, text,
};

/// Stands for the agent of this host, in place of a login's name.
const LOCAL: &str = "local";
/// Bytes of standard input in which the key is expected.
const MAX_INPUT: u64 = 4096;

#[derive(Serialize)]
struct LoginView {
    name: String,
    url: String,
    current: bool,
}

impl Row for LoginView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |login| login.name.clone()),
        column("URL", |login| login.url.clone()),
        column("CURRENT", |login| {
            if login.current { "yes" } else { "" }.to_owned()
        }),
    ];
}

pub(super) async fn login(context: &Context, args: LoginArgs) -> Result<(), Failure> {
    refuse_gateway_option(context, "login")?;
    let Some(target) = &args.target else {
        return list(context);
    };

    let outcome = if target.contains("://") {
        let url = target.parse().map_err(|error| Failure::usage(error, ""))?;
        add(context, url, &args).await?
    } else if args.name.is_some() || args.ca.is_some() {
        return Err(Failure::usage(
            "--name and --ca need an address that begins with https:// or http://",
            "",
        ));
    } else {
        switch(target)?
    };
    report(context, &outcome)
}

pub(super) fn logout(context: &Context, name: Option<String>) -> Result<(), Failure> {
    refuse_gateway_option(context, "logout")?;
    let name = Logins::change(|logins| {
        let name = name.or_else(|| logins.current.clone());
        let name = name.ok_or_else(|| {
            Failure::usage("no login is in use", "name one; `fpagent login` lists them")
        })?;
        logins.named(&name)?;

        logins.logins.remove(&name);
        // The next command must not go to a cluster that the user has not chosen.
        logins.current.take_if(|current| *current == name);
        Ok(name)
    })?;
    report(context, &format!("removed the login {name}"))
}

/// Ignoring it would change another login than the user means.
fn refuse_gateway_option(context: &Context, command: &str) -> Result<(), Failure> {
    match context.global.gateway {
        Some(_) => Err(Failure::usage(
            format!("`{command}` does not take --gateway"),
            &format!("write `fpagent {command} NAME`"),
        )),
        None => Ok(()),
    }
}

fn list(context: &Context) -> Result<(), Failure> {
    let Logins { current, logins } = Logins::read()?;
    if logins.is_empty() && context.for_people() {
        return context.say("there is no login; add one with `fpagent login https://HOST`");
    }

    let views = logins.into_iter().map(|(name, login)| LoginView {
        current: current.as_ref() == Some(&name),
        url: login.url.to_string(),
        name,
    });
    context.list(&Vec::from_iter(views))?;
    warn_if_overridden(current.is_some());
    Ok(())
}

fn report(context: &Context, outcome: &str) -> Result<(), Failure> {
    if !context.for_people() {
        return list(context);
    }
    context.say(printable(outcome))?;
    warn_if_overridden(Logins::read()?.current.is_some());
    Ok(())
}

fn warn_if_overridden(has_current: bool) {
    let url = variable("FORKYPIG_URL").filter(|_| has_current || !is_administrator_of_host());
    for (name, value) in [
        ("FPAGENT_ADDR", variable("FPAGENT_ADDR")),
        ("FORKYPIG_URL", url),
    ] {
        if value.is_some() {
            return eprintln!("fpagent: warning: {name} is set, and comes before logins");
        }
    }
}

/// Saves a login only after its gateway has accepted the key.
async fn add(context: &Context, url: GatewayUrl, args: &LoginArgs) -> Result<String, Failure> {
    let name = args.name.clone().unwrap_or_else(|| url.authority());
    check_name(&name)?;
    // A new key for a known address needs no --ca again.
    let earlier = Logins::read()?
        .at(&url)
        .first()
        .map(|(_, login)| login.authorities.clone());
    let file = args
        .ca
        .clone()
        .or_else(|| variable("FORKYPIG_CA").map(Into::into));
    let authorities = file
        .as_deref()
        .map(read_authorities)
        .transpose()?
        .map(|all| all.iter().map(certificate_pem).collect())
        .or(earlier)
        .unwrap_or_default();
    if url.is_exposed() {
        eprintln!("fpagent: warning: without https://, others on the network can read the key");
    }

    let login = Login {
        key: read_key(&url)?,
        url,
        authorities,
    };
    let reach = Reach::through_gateway(&login.gateway()?, context.global.timeout())?;
    let session = ask!(reach, sessions.get_session, GetSessionRequest {})?;

    let outcome = format!(
        "logged in to {} with the role {}, for the owner {}",
        login.url,
        session.role().word(),
        session.owner
    );
    Logins::change(|logins| {
        if let Some(other) = logins
            .logins
            .get(&name)
            .filter(|other| other.url != login.url)
        {
            let hint = format!("choose another --name, or remove it with `fpagent logout {name}`");
            return Err(Failure::refused(
                format!("the login {name} is for {}", other.url),
                &hint,
            ));
        }
        if logins
            .logins
            .get(&name)
            .is_some_and(|earlier| earlier.key != login.key)
        {
            eprintln!(
                "fpagent: note: this replaces the earlier key of {name}; --name keeps several for one address"
            );
        }
        logins.logins.insert(name.clone(), login);
        logins.current = Some(name);
        Ok(outcome)
    })
}

fn switch(name: &str) -> Result<String, Failure> {
    Logins::change(|logins| {
        if name == LOCAL {
            logins.current = None;
            return Ok("commands now go to the agent of this host".to_owned());
        }
        let outcome = format!("commands now go to {}", logins.named(name)?.url);
        logins.current = Some(name.to_owned());
        Ok(outcome)
    })
}

fn check_name(name: &str) -> Result<(), Failure> {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte));
    if is_plain && !name.is_empty() && !name.starts_with('-') && name != LOCAL {
        return Ok(());
    }
    let hint = "use letters, digits, '.', '_' and '-' in --name, but not the word local";
    Err(Failure::usage(
        format!("{name:?} cannot name a login"),
        hint,
    ))
}

/// There is no option for the key: other users can read command lines.
fn read_key(url: &GatewayUrl) -> Result<String, Failure> {
    let mut input = Vec::new();
    let read = if io::stdin().is_terminal() {
        terminal::ask_secretly(&format!("API key for {url}: "), &mut input)
    } else {
        io::stdin()
            .take(MAX_INPUT)
            .read_to_end(&mut input)
            .map(drop)
    };
    read.map_err(|error| Failure::refused(format!("cannot read the key: {error}"), ""))?;

    let text = text::decode_lossy(&input);
    let mut lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    match (lines.next(), lines.next()) {
        (Some(key), None) if api_key::is_credential(key) => Ok(key.to_owned()),
        _ => Err(Failure::usage(
            "standard input does not have one API key",
            "a key begins with fp_, and an administrator creates it with `fpagent key create`",
        )),
    }
}
