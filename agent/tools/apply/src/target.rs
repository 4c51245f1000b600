//! The directory that gets the changes.

use client::failure::Failure;
use tree::{Kind, names};

use crate::{
    handle::Handle,
    source::{Source, parent_and_name},
};

pub struct Target {
    pub handle: Handle,
    /// The id of the VM, if the target is in one.
    pub vm: Option<String>,
    pub(crate) root: Vec<u8>,
    /// True if the root is the parent of what the user has named.
    pub(crate) is_parent: bool,
    /// What the user has named.
    pub(crate) kind: Kind,
    pub(crate) ignores_case: bool,
}

impl Target {
    pub async fn open(mut handle: Handle, path: &[u8]) -> Result<Self, Failure> {
        let (kind, ignores_case) = handle.open(path).await?;
        Ok(Self {
            handle,
            vm: None,
            root: path.to_vec(),
            is_parent: false,
            kind,
            ignores_case,
        })
    }

    pub(crate) fn is_local(&self) -> bool {
        self.vm.is_none()
    }

    /// Checks that a source at `path` can be applied here.
    pub(crate) fn check(&self, path: &[u8]) -> Result<(), Failure> {
        let name = |path| parent_and_name(path).map(|(_, name)| name);
        if self.kind == Kind::Directory || name(path).is_some() && name(path) == name(&self.root) {
            return Ok(());
        }
        Err(not_a_directory(&self.root))
    }

    /// Opens the directories in which the paths of `source` mean the same. A target that is a file, or is yet to be
    /// created, is reached through its parent.
    pub(crate) async fn align(&mut self, source: &mut Source) -> Result<(), Failure> {
        source.open(self.kind != Kind::Directory).await?;
        if self.kind == Kind::Directory {
            return Ok(());
        }

        (self.root, _) = parent_and_name(&self.root).ok_or_else(|| not_a_directory(&self.root))?;
        self.is_parent = true;
        (self.kind, self.ignores_case) = self.handle.open(&self.root).await?;
        if self.kind != Kind::Directory {
            return Err(not_a_directory(&self.root));
        }
        Ok(())
    }
}

pub(crate) fn not_a_directory(path: &[u8]) -> Failure {
    Failure::refused(
        format!("the target has no directory {}", names::show(path)),
        "create it, or name another",
    )
}
