//! The variables of a sandbox. They often hold credentials, so they are kept in the guest and not in the cluster's
//! state.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
};

use fp_guest::{container::Config, sandbox::Pairs};

use super::errors::invalid;

const FOLDER: &str = "/etc/forkypig";
const FILE: &str = "/etc/forkypig/sandbox-environment.json";

pub fn load() -> io::Result<Pairs> {
    match fs::read(FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Pairs::new()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

/// The variables of the image, `about`, and those of the sandbox. Later ones replace earlier ones, as for a command.
pub fn list(about: Pairs) -> io::Result<Pairs> {
    let image = Config::load()?;
    let of_image = image
        .iter()
        .flat_map(Config::variables)
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    Ok(of_image.chain(about).chain(load()?).collect())
}

pub fn add(variables: Pairs) -> io::Result<()> {
    let mut all = load()?;
    for (name, value) in variables {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(invalid(format!(
                "the variable {name:?} has an invalid name or value"
            )));
        }
        all.insert(name, value);
    }
    fs::create_dir_all(FOLDER)?;
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(FILE)?;
    file.write_all(&serde_json::to_vec(&all)?)?;
    // After a crash, an empty file would make all commands fail.
    file.sync_data()
}
