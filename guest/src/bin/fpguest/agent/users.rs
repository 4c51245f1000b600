//! Reads the guest's users from `/etc/passwd` and `/etc/group`, see passwd(5) and group(5). The
//! agent is linked statically and cannot use the name service.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::fchown,
    process::Command,
};

use super::kernel;

/// The guest has no user with this name or number.
#[derive(Debug, thiserror::Error)]
#[error("there is no user {0:?} in the guest")]
pub struct UnknownUser(String);

/// A user to run programs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The name.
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
    /// Finds a user by name or number. An empty `name` means root. Root exists even if
    /// `/etc/passwd` has no entry for it.
    ///
    /// # Errors
    /// Fails if the user does not exist.
    pub fn find(name: &str) -> Result<Self, UnknownUser> {
        let name = if name.is_empty() { "root" } else { name };
        let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let group = fs::read_to_string("/etc/group").unwrap_or_default();
        parse(&passwd, &group, name)
            .or_else(|| (name == "root").then(root))
            .ok_or_else(|| UnknownUser(name.to_owned()))
    }

    /// Makes a program run as this user.
    pub fn apply(&self, command: &mut Command) {
        if self.uid == 0 && self.gid == 0 {
            return;
        }
        kernel::with_user(command, self.uid, self.gid, self.groups.clone());
    }

    /// Makes this user the owner of a file.
    ///
    /// # Errors
    /// Returns an error if the owner cannot be changed.
    pub fn own(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))
    }
}

fn root() -> User {
    User {
        name: "root".to_owned(),
        home: "/".to_owned(),
        shell: "/bin/sh".to_owned(),
        uid: 0,
        gid: 0,
        groups: Vec::new(),
    }
}

fn parse(passwd: &str, group: &str, wanted: &str) -> Option<User> {
    let fields = |line: &str| -> Option<User> {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, shell] = fields[..] else {
            return None;
        };
        let or = |value: &str, otherwise: &str| match value {
            "" => otherwise.to_owned(),
            value => value.to_owned(),
        };
        Some(User {
            name: name.to_owned(),
            home: or(home, "/"),
            shell: or(shell, "/bin/sh"),
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            groups: Vec::new(),
        })
    };
    let users = || passwd.lines().filter_map(fields);
    let by_number = || {
        let uid: u32 = wanted.parse().ok()?;
        users().find(|user| user.uid == uid)
    };
    let mut user = users()
        .find(|user| user.name == wanted)
        .or_else(by_number)?;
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
