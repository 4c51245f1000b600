//! Reads the guest's users from `/etc/passwd` and `/etc/group`, see passwd(5) and group(5). The
//! agent is linked statically and cannot use the name service.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::fs::fchown,
    process::Command,
};

use fp_guest::container::{Config, PATH};

use super::{
    identity::Root,
    kernel::{self, Credentials},
    reseed::preload,
    trust,
};

/// The guest has no user with this name or number.
#[derive(Debug, thiserror::Error)]
#[error("there is no user {0:?} in the guest")]
pub struct UnknownUser(String);

/// A user to run programs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// The home directory.
    pub home: String,
    /// The login shell.
    pub shell: String,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl User {
    /// Finds `USER[:GROUP]`, each a name or a number. An empty `name` means root. Root and numbers
    /// need no entry in `/etc/passwd`.
    ///
    /// # Errors
    /// Fails if the user does not exist.
    pub fn find(name: &str) -> Result<Self, UnknownUser> {
        let name = if name.is_empty() { "root" } else { name };
        let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let group = fs::read_to_string("/etc/group").unwrap_or_default();
        resolve(&passwd, &group, name).ok_or_else(|| UnknownUser(name.to_owned()))
    }

    /// Prepares a program that runs as this user. A container image adds its environment and its
    /// working directory.
    pub fn command(&self, program: &OsStr, container: Option<&Config>) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(self.variables(container))
            .current_dir(self.folder(container));
        let value_of = |wanted: &str| {
            let mut variables = container?.variables();
            variables.find_map(|(name, value)| (name == wanted).then_some(value.as_bytes()))
        };
        if let Some(libraries) = preload::variable(value_of) {
            command.env(preload::VARIABLE, libraries);
        }
        kernel::as_ordinary_process(&mut command);
        if let Some(credentials) = self.credentials() {
            kernel::with_user(&mut command, credentials);
        }
        command
    }

    /// Returns the environment of this user's programs. Later entries replace earlier ones.
    pub fn variables<'a>(&self, container: Option<&'a Config>) -> Vec<(&'a str, String)> {
        let mut variables = vec![
            ("PATH", PATH.to_owned()),
            ("HOME", self.home.clone()),
            ("USER", self.name.clone()),
            ("LOGNAME", self.name.clone()),
            ("SHELL", self.shell.clone()),
        ];
        for (name, value) in trust::variables(&Root::default()) {
            variables.push((name, value.to_owned()));
        }
        if let Some(container) = container {
            variables.push(("HOSTNAME", hostname()));
            variables.extend(
                container
                    .variables()
                    .map(|(name, value)| (name, value.to_owned())),
            );
        }
        variables
    }

    /// Returns the default working directory of this user's programs.
    pub fn folder<'a>(&'a self, container: Option<&'a Config>) -> &'a str {
        container.map_or(&self.home, Config::folder)
    }

    /// Returns the ids that a process of the agent must assume, unless this user is root.
    pub fn credentials(&self) -> Option<Credentials> {
        (self.uid != 0 || self.gid != 0).then(|| Credentials::new(self.uid, self.gid, &self.groups))
    }

    /// Makes this user the owner of a file.
    ///
    /// # Errors
    /// Returns an error if the owner cannot be changed.
    pub fn own(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))
    }
}

fn hostname() -> String {
    let names = rustix::system::uname();
    names.nodename().to_string_lossy().into_owned()
}

fn resolve(passwd: &str, groups: &str, spec: &str) -> Option<User> {
    let (name, group) = spec.split_once(':').unwrap_or((spec, ""));
    let mut user = parse(passwd, groups, name).or_else(|| unlisted_user(name))?;
    if !group.is_empty() {
        let line = groups
            .lines()
            .find(|line| line.split(':').next() == Some(group));
        user.gid = parse_id(
            line.and_then(|line| line.split(':').nth(2))
                .unwrap_or(group),
        )?;
        user.groups.clear();
    }
    Some(user)
}

fn parse_id(text: &str) -> Option<u32> {
    if text == "root" {
        Some(0)
    } else {
        text.parse().ok()
    }
}

/// Returns root or a numbered user that has no line in `/etc/passwd`.
fn unlisted_user(name: &str) -> Option<User> {
    Some(User {
        name: name.to_owned(),
        home: "/".to_owned(),
        shell: "/bin/sh".to_owned(),
        uid: parse_id(name)?,
        gid: 0,
        groups: Vec::new(),
    })
}

fn parse_passwd_line(line: &str) -> Option<User> {
    let fields: Vec<&str> = line.split(':').collect();
    let [name, _, uid, gid, _, home, shell] = fields[..] else {
        return None;
    };
    Some(User {
        name: name.to_owned(),
        home: if home.is_empty() { "/" } else { home }.to_owned(),
        shell: if shell.is_empty() { "/bin/sh" } else { shell }.to_owned(),
        uid: uid.parse().ok()?,
        gid: gid.parse().ok()?,
        groups: Vec::new(),
    })
}

fn parse(passwd: &str, group: &str, name_or_id: &str) -> Option<User> {
    let mut users = passwd.lines().filter_map(parse_passwd_line);
    let by_name = users.clone().find(|user| user.name == name_or_id);
    let mut user = by_name.or_else(|| {
        let uid: u32 = name_or_id.parse().ok()?;
        users.find(|user| user.uid == uid)
    })?;

    user.groups = group
        .lines()
        .filter_map(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            let [_, _, gid, members] = fields[..] else {
                return None;
            };
            let is_member = members.split(',').any(|member| member == user.name);
            is_member.then(|| gid.parse().ok())?
        })
        .collect();
    Some(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/bash\nann:x:1000:1001::/home/ann:\nbroken\n";
    const GROUP: &str = "root:x:0:\nann:x:1001:\naudio:x:29:bob,ann\nwheel:x:10:bob\n";

    #[test]
    fn users_are_named_as_in_container_images() {
        let ids = |spec| resolve(PASSWD, GROUP, spec).map(|user| (user.uid, user.gid));
        assert_eq!(ids("ann:wheel"), Some((1000, 10)));
        assert_eq!(ids("65532"), Some((65532, 0)));
        assert_eq!(ids("7:8"), Some((7, 8)));
        assert_eq!(ids("ann:none"), None);
    }

    #[test]
    fn a_user_is_found_by_name_and_number_with_its_groups() {
        let ann = parse(PASSWD, GROUP, "ann").unwrap();
        assert_eq!(parse(PASSWD, GROUP, "1000").unwrap(), ann);
        assert_eq!((ann.uid, ann.gid, ann.groups), (1000, 1001, vec![29]));
        assert_eq!(
            (ann.home.as_str(), ann.shell.as_str()),
            ("/home/ann", "/bin/sh")
        );
        assert_eq!(parse(PASSWD, GROUP, "bob"), None);
    }
}
