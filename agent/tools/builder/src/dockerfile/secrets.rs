//! The values of `--secret`.

use std::{collections::BTreeMap, env, fs, os::unix::ffi::OsStringExt as _};

use client::failure::Failure;

/// The secrets of a build, by their ids.
pub struct Secrets(BTreeMap<String, Vec<u8>>);

impl Secrets {
    /// Reads the secrets that the options name, which have Docker's form.
    pub fn read(options: &[String]) -> Result<Self, Failure> {
        let all = options.iter().map(|option| {
            let hint = "write id=ID,src=FILE or id=ID,env=NAME";
            read(option).map_err(|problem| Failure::usage(format!("--secret: {problem}"), hint))
        });
        all.collect::<Result<_, _>>().map(Self)
    }

    pub fn get(&self, id: &str) -> Option<&[u8]> {
        self.0.get(id).map(Vec::as_slice)
    }
}

fn read(option: &str) -> Result<(String, Vec<u8>), String> {
    let mut id = None;
    let mut source = None;
    let mut variable = None;
    let mut kind = None;
    for field in option.split(',') {
        match field.split_once('=') {
            Some(("id", value)) => id = Some(value),
            Some(("src" | "source", value)) => source = Some(value),
            Some(("env", value)) => variable = Some(value),
            Some(("type", value @ ("env" | "file"))) => kind = Some(value),
            // The text may be the secret itself.
            _ => return Err("it has an unknown field".to_owned()),
        }
    }

    let id = id.ok_or("the id is missing")?;
    let is_set = kind.is_none() && source.is_none() && env::var_os(id).is_some();
    let name = variable.or(source).unwrap_or(id);
    let value = if variable.is_some() || kind == Some("env") || is_set {
        let value = env::var_os(name).ok_or(format!("the variable {name} is not set"))?;
        value.into_vec()
    } else {
        fs::read(name).map_err(|error| format!("{name}: {error}"))?
    };
    Ok((id.to_owned(), value))
}
