//! Stores a node's authority while it is being replaced. The new authority is written to a folder of its own, and then
//! replaces the old one file by file. After a crash, the next start completes an interrupted step.

use std::{fs, io};

use os::failpoint;

use super::{CERTS, DataDir, prepare::remove_all};
use crate::{TrustError, authority::Authority, files, replacement::Known};

/// The folder of the next authority, which does not sign yet, and its temporary name while it is written.
const NEXT: &str = "next";
const NEXT_PART: &str = ".next";
const CERTIFICATE: &str = "ca.pem";
const KEY: &str = "ca.key.pem";

fn missing(error: &TrustError) -> bool {
    matches!(error, TrustError::File { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

impl DataDir {
    /// Reads what the node knows of the authority's replacement.
    pub fn replacement(&self) -> Result<Option<Known>, TrustError> {
        Known::load(&self.root.join(CERTS))
    }

    /// Saves what the node knows of the authority's replacement.
    pub fn keep_replacement(&self, known: &Known) -> Result<(), TrustError> {
        known.save(&self.root.join(CERTS))
    }

    /// Stores the next authority. The current one continues to sign.
    pub fn stage_authority(&self, authority: &Authority) -> Result<(), TrustError> {
        let certs = self.root.join(CERTS);
        let part = certs.join(NEXT_PART);
        let next = certs.join(NEXT);
        remove_all(&part)?;
        remove_all(&next)?;
        files::private_folder(&part)?;
        authority.save(&part.join(CERTIFICATE), &part.join(KEY))?;
        files::rename(&part, &next)
    }

    /// Deletes the next authority.
    pub fn unstage_authority(&self) -> Result<(), TrustError> {
        remove_all(&self.root.join(CERTS).join(NEXT))
    }

    /// Returns the next authority, if one is stored.
    pub fn staged_authority(&self, of: &Authority) -> Result<Option<Authority>, TrustError> {
        let next = self.root.join(CERTS).join(NEXT);
        match Authority::load(of.cluster(), &next.join(CERTIFICATE), &next.join(KEY)) {
            Err(error) if missing(&error) => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Replaces the current authority with the next one. The old key is deleted.
    pub fn take_staged_authority(&self) -> Result<(), TrustError> {
        let certs = self.root.join(CERTS);
        files::rename(&certs.join(NEXT).join(KEY), &certs.join(KEY))?;
        failpoint::reached("authority.key-in-place");
        self.complete_authority()
    }

    /// Completes an interrupted replacement: the new key is in place, but its certificate is not.
    pub(super) fn complete_authority(&self) -> Result<(), TrustError> {
        let certs = self.root.join(CERTS);
        let next = certs.join(NEXT);
        if next.join(KEY).exists() {
            return Ok(());
        }
        match files::rename(&next.join(CERTIFICATE), &certs.join(CERTIFICATE)) {
            Err(error) if missing(&error) => return Ok(()),
            renamed => renamed?,
        }
        fs::remove_dir(&next).map_err(TrustError::file("remove", &next))
    }
}
