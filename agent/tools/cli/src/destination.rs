//! Decides which cluster a command calls. The first of these that is present counts:
//!
//! 1. `--gateway`
//! 2. `--addr` or `FPAGENT_ADDR`
//! 3. `FORKYPIG_URL`, except on a host without a current login. Administrators set it there for Python and MCP, and their
//!    commands must keep the rights of the socket
//! 4. The current login
//! 5. The socket of this host's agent
//!
//! None of this depends on whether an agent answers, so a command never reaches another cluster because one is down.

use std::env;

use client::{
    failure::Failure,
    gateway::{Gateway, GatewayUrl},
    reach::Address,
};
use rustix::fs::{Access, access};

use crate::{
    args::{Global, quickstart::SERVICE_DATA_DIR},
    logins::{Logins, read_authorities},
};

/// The socket of the agent that the package installs.
pub const SERVICE_SOCKET: &str = "/run/fpagent/agent.sock";

pub enum Destination {
    Agents(Vec<Address>),
    Gateway {
        gateway: Gateway,
        /// The name of the login that has the key. `None` if it is in `FORKYPIG_KEY`.
        login: Option<String>,
    },
}

/// Returns the value of a variable without the spaces around it, unless nothing is left.
pub(crate) fn variable(name: &str) -> Option<String> {
    let value = env::var(name).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// The data directory counts too, because the socket is missing while the agent is down.
pub(crate) fn is_administrator_of_host() -> bool {
    [SERVICE_SOCKET, SERVICE_DATA_DIR]
        .iter()
        .any(|path| access(*path, Access::WRITE_OK).is_ok())
}

impl Destination {
    pub fn of(global: &Global) -> Result<Self, Failure> {
        if let Some(gateway) = &global.gateway {
            // The option overrides the variable, but not another option.
            let of_variable = variable("FPAGENT_ADDR").unwrap_or_default();
            let of_variable = Vec::from_iter(
                of_variable
                    .split(',')
                    .filter_map(|address| address.parse::<Address>().ok()),
            );
            if global.addr != of_variable {
                return Err(Failure::usage(
                    "--gateway and --addr exclude each other",
                    "",
                ));
            }
            return Self::named(gateway);
        }
        if !global.addr.is_empty() {
            return Ok(Self::Agents(global.addr.clone()));
        }

        let logins = Logins::read()?;
        let is_local = logins.current.is_none() && is_administrator_of_host();
        let gateway = if is_local {
            None
        } else {
            Self::default_gateway(&logins)?
        };
        Ok(gateway.unwrap_or_else(|| Self::Agents(vec![Address::Unix(SERVICE_SOCKET.into())])))
    }

    /// The gateway of `FORKYPIG_URL` or of the current login.
    pub(crate) fn default_gateway(logins: &Logins) -> Result<Option<Self>, Failure> {
        if let Some(url) = variable("FORKYPIG_URL") {
            let url = url
                .parse()
                .map_err(|error| Failure::usage(format!("FORKYPIG_URL is invalid: {error}"), ""))?;
            return Self::at(logins, url).map(Some);
        }
        let Some(name) = &logins.current else {
            return Ok(None);
        };

        // The key may be another cluster's, and the login may have more rights than the key.
        if env::var_os("FORKYPIG_KEY").is_some() {
            let hint = format!("set both, or unset the key to use the login {name}");
            return Err(Failure::usage(
                "FORKYPIG_KEY is set, but FORKYPIG_URL is not",
                &hint,
            ));
        }
        Self::of_login(logins, name).map(Some)
    }

    /// Takes the name of a login, or a URL.
    pub(crate) fn named(text: &str) -> Result<Self, Failure> {
        let logins = Logins::read()?;
        if !text.contains("://") {
            return Self::of_login(&logins, text);
        }
        Self::at(
            &logins,
            text.parse().map_err(|error| Failure::usage(error, ""))?,
        )
    }

    fn of_login(logins: &Logins, name: &str) -> Result<Self, Failure> {
        let gateway = logins.named(name)?.gateway()?;
        Ok(Self::Gateway {
            gateway,
            login: Some(name.to_owned()),
        })
    }

    /// The key is that in `FORKYPIG_KEY`, or else that of the address's login.
    fn at(logins: &Logins, url: GatewayUrl) -> Result<Self, Failure> {
        let saved = logins.at(&url);
        if let Some(key) = variable("FORKYPIG_KEY") {
            let saved = saved
                .first()
                .map(|(_, login)| login.gateway())
                .transpose()?;
            let mut authorities = saved.map(|gateway| gateway.authorities).unwrap_or_default();
            if let Some(file) = variable("FORKYPIG_CA") {
                authorities.extend(read_authorities(file.as_ref())?);
            }
            return Ok(Self::Gateway {
                gateway: Gateway {
                    url,
                    key,
                    authorities,
                },
                login: None,
            });
        }

        match saved[..] {
            _ if env::var_os("FORKYPIG_KEY").is_some() => Err(Failure::usage(
                "FORKYPIG_KEY is empty",
                "`fpagent key create` prints a key",
            )),
            [(name, _)] => Self::of_login(logins, name),
            [] => Err(Failure::usage(
                format!("FORKYPIG_KEY is not set, and there is no login for {url}"),
                "`fpagent key create` prints a key, and `fpagent login URL` saves it",
            )),
            _ => Err(Failure::usage(
                format!("there are several logins for {url}"),
                "choose one with --gateway NAME",
            )),
        }
    }

    /// Returns the options with which another `fpagent` reaches the same cluster, also after a change of the current login.
    pub fn options(&self) -> [String; 2] {
        match self {
            Self::Agents(addresses) => {
                let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string));
                ["--addr".to_owned(), addresses.join(",")]
            }
            Self::Gateway { gateway, login } => [
                "--gateway".to_owned(),
                login.clone().unwrap_or_else(|| gateway.url.to_string()),
            ],
        }
    }
}
