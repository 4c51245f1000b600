//! The values of `RUN --mount`.

use std::collections::BTreeMap;

use super::{Problem, parse::boolean};

/// Something that is there only while one command runs.
#[derive(Debug, PartialEq, serde::Serialize)]
pub struct Mount {
    /// What is mounted.
    pub kind: MountKind,
    /// Where it is mounted. Empty for a secret that is only a variable.
    pub target: String,
    /// Whether the command can change it.
    pub is_writable: bool,
    /// `UID:GID` of a cache or a secret.
    pub owner: String,
    /// The octal mode of a cache or a secret.
    pub mode: String,
}

/// What a [`Mount`] shows.
#[derive(Debug, PartialEq, serde::Serialize)]
pub enum MountKind {
    /// A copy of files of the build's folder, a stage or an image.
    Bind {
        from: Option<String>,
        source: String,
    },
    /// A folder that later steps with the same id get, too.
    Cache { id: String },
    /// An empty folder in memory.
    Tmpfs { size: String },
    /// A secret of `--secret`. It is left out if there is none, unless it is required.
    Secret {
        id: String,
        env: Option<String>,
        required: bool,
    },
}

/// The fields of the option that have not been used yet, by their main names.
struct Fields(BTreeMap<String, String>);

impl Fields {
    fn parse(text: &str) -> Self {
        let mut fields = BTreeMap::new();
        for field in text.split(',').filter(|field| !field.is_empty()) {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            let name = name.to_ascii_lowercase();
            let name = match &*name {
                "src" => "source",
                "dst" | "destination" => "target",
                "readonly" => "ro",
                "readwrite" => "rw",
                other => other,
            };
            fields.insert(name.to_owned(), value.to_owned());
        }
        Self(fields)
    }

    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    fn switch(&mut self, name: &str) -> Result<Option<bool>, Problem> {
        self.take(name).as_deref().map(boolean).transpose()
    }

    fn number(&mut self, name: &str, default: &str) -> Result<String, Problem> {
        let value = self.take(name).unwrap_or_else(|| default.to_owned());
        let checked = value.parse::<u32>().map(|_| value);
        checked.map_err(|_| Problem::Expected("numbers for uid, gid and mode"))
    }
}

impl Mount {
    /// Returns the stage or image that the option's value names.
    pub(super) fn origin(text: &str) -> Option<String> {
        Fields::parse(text)
            .take("from")
            .filter(|from| !from.is_empty())
    }

    /// Parses the option's value. Returns `None` for an SSH agent that the command can do without.
    pub(super) fn parse(text: &str) -> Result<Option<Self>, Problem> {
        let mut fields = Fields::parse(text);
        let ro = fields.switch("ro")?;
        let rw = fields.switch("rw")?;
        let required = fields.switch("required")? == Some(true);
        let mut target = fields.take("target").unwrap_or_default();
        let id = fields.take("id");
        let from = fields.take("from").filter(|from| !from.is_empty());
        let source = fields.take("source");

        let (kind, is_writable, mode) = match fields.take("type").as_deref().unwrap_or("bind") {
            "bind" => (bind(from, source), false, "755"),
            "cache" if from.is_some() => (bind(from, source), true, "755"),
            "cache" => {
                let id = id.unwrap_or_else(|| target.clone());
                (MountKind::Cache { id }, true, "755")
            }
            "tmpfs" => {
                let size = fields.take("size").unwrap_or_default();
                (MountKind::Tmpfs { size }, true, "1777")
            }
            "secret" => {
                let name = target.rsplit('/').next().filter(|name| !name.is_empty());
                let id = id.or(source).or(name.map(str::to_owned));
                let id = id.ok_or(Problem::Expected("the id of the secret"))?;
                let env = fields.take("env");
                if target.is_empty() && env.is_none() {
                    target = format!("/run/secrets/{id}");
                }
                (MountKind::Secret { id, env, required }, false, "400")
            }
            "ssh" if required => {
                let what = "a required SSH agent (pass the key with --mount=type=secret)";
                return Err(Problem::Unsupported(what.to_owned()));
            }
            "ssh" => return Ok(None),
            other => return Err(Problem::Unsupported(format!("--mount=type={other}"))),
        };
        if target.is_empty() && !matches!(kind, MountKind::Secret { .. }) {
            target.push('.');
        }

        let owner = format!(
            "{}:{}",
            fields.number("uid", "0")?,
            fields.number("gid", "0")?
        );
        let mode = fields.number("mode", mode)?;
        // Builds share no cache, so they need no locks.
        fields.take("sharing");

        if let Some(name) = fields.0.keys().next() {
            return Err(Problem::Unsupported(format!("{name:?} in --mount")));
        }
        Ok(Some(Self {
            kind,
            target,
            is_writable: rw.or(ro.map(|ro| !ro)).unwrap_or(is_writable),
            owner,
            mode,
        }))
    }
}

fn bind(from: Option<String>, source: Option<String>) -> MountKind {
    let source = source.unwrap_or_else(|| ".".to_owned());
    MountKind::Bind { from, source }
}
