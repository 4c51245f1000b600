//! The files of a project as one archive, which each guest of the build unpacks.

use std::{io, path::PathBuf};

use client::failure::Failure;
use container::{bundle::Bundle, scratch::Scratch};

use crate::work::Work;

pub struct ProjectFiles {
    /// A tar archive, which is deleted with `self`.
    pub archive: PathBuf,
    /// Covers all but the times of the files.
    pub(super) digest: String,
    _work: Work,
}

impl ProjectFiles {
    pub async fn pack(
        collect: impl FnOnce(&Scratch) -> io::Result<Bundle> + Send + 'static,
    ) -> Result<Self, Failure> {
        let work = Work::new()?;
        let packing = work.run("packing files", move |scratch| {
            collect(scratch)?.pack(scratch)
        });
        let (digest, archive) = packing.await?;
        Ok(Self {
            archive,
            digest,
            _work: work,
        })
    }
}
