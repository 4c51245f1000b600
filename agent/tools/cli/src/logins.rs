//! The saved logins of a user: `forkypig/logins.json` in `$XDG_CONFIG_HOME` or `~/.config`, which only the user can read.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    path::{Path, PathBuf},
};

use client::{
    failure::Failure,
    gateway::{Gateway, GatewayUrl},
};
use credentials::{
    TrustError,
    files::{self, Readers},
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde::{Deserialize, Serialize};

use crate::text;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Logins {
    /// The name of the login that commands use. Without one, they use the agent of this host.
    pub current: Option<String>,
    pub logins: BTreeMap<String, Login>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Login {
    pub url: GatewayUrl,
    pub key: String,
    /// Private certificate authorities, as PEM.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub authorities: String,
}

impl Login {
    pub fn gateway(&self) -> Result<Gateway, Failure> {
        let authorities =
            CertificateDer::pem_slice_iter(self.authorities.as_bytes()).collect::<Result<_, _>>();
        let authorities = authorities.map_err(|error| {
            Failure::refused(
                format!("the login's certificate authority is damaged: {error}"),
                "log in again with --ca",
            )
        })?;
        Ok(Gateway {
            url: self.url.clone(),
            key: self.key.clone(),
            authorities,
        })
    }
}

/// Returns the certificates of a file, which may also have a private key.
pub fn read_authorities(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let text = text::decode_lossy(&files::read(file)?);
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(Failure::usage(
            format!("{} has no certificate in PEM format", file.display()),
            "convert one in DER format with `openssl x509 -inform der`",
        )),
    }
}

/// Only variables count. A system service has no `HOME`, and must not use the logins of root.
fn folder() -> Option<PathBuf> {
    let variable = |name| {
        env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let settings = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    Some(settings?.join("forkypig"))
}

const FILE: &str = "logins.json";

impl Logins {
    pub fn read() -> Result<Self, Failure> {
        let Some(path) = folder()
            .map(|folder| folder.join(FILE))
            .filter(|path| path.exists())
        else {
            return Ok(Self::default());
        };
        serde_json::from_str(&text::decode_lossy(&files::read(&path)?)).map_err(|error| {
            // The error's own text could quote a key.
            let problem = format!("{} is damaged at line {}", path.display(), error.line());
            Failure::refused(problem, "repair it, or delete it and log in again")
        })
    }

    /// Changes the saved logins. Commands that do so at the same time take turns.
    pub fn change<T>(change: impl FnOnce(&mut Self) -> Result<T, Failure>) -> Result<T, Failure> {
        let folder = folder()
            .ok_or_else(|| Failure::usage("HOME is not set", "set it, or XDG_CONFIG_HOME"))?;
        files::private_folder(&folder)?;
        let lock =
            File::create(folder.join("logins.lock")).and_then(|file| file.lock().map(|()| file));
        let _lock = lock.map_err(TrustError::file("lock", &folder))?;

        let mut logins = Self::read()?;
        let result = change(&mut logins)?;
        let json =
            serde_json::to_vec_pretty(&logins).map_err(|error| Failure::refused(error, ""))?;
        files::write(&folder.join(FILE), &json, Readers::Owner)?;
        Ok(result)
    }

    pub fn named(&self, name: &str) -> Result<&Login, Failure> {
        self.logins.get(name).ok_or_else(|| {
            let hint = "`fpagent login` lists them, and an address begins with https:// or http://";
            // Somebody may have typed a key in its place.
            let name = if credentials::api_key::is_credential(name) {
                "…"
            } else {
                name
            };
            Failure::usage(format!("there is no login {name:?}"), hint)
        })
    }

    /// Returns the logins for an address, with their names. If the current login is one of them, returns only that.
    pub fn at(&self, url: &GatewayUrl) -> Vec<(&String, &Login)> {
        let mut found = Vec::from_iter(self.logins.iter().filter(|(_, login)| login.url == *url));
        let is_current = |name: &String| self.current.as_ref() == Some(name);
        if found.iter().any(|(name, _)| is_current(name)) {
            found.retain(|(name, _)| is_current(name));
        }
        found
    }
}
