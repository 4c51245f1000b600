//! Reads the versions of a text, to merge it or to find out whether it still has a change.

use std::collections::BTreeSet;

use client::failure::Failure;
use proto::v1::OnConflict;
use tokio::try_join;
use tree::{MAX_TEXT, Node, Place};

use crate::{
    decide::{Conflict, Entries, Entry},
    earlier::{Lacking, Record, needs_lines},
    handle::Handle,
    lines,
    source::Source,
};

/// The three directories of an apply.
pub struct Texts<'a> {
    pub source: &'a mut Source,
    pub target: &'a mut Handle,
}

/// The side that a record belongs to.
#[derive(Debug, Clone, Copy)]
pub enum Receiver {
    Target,
    Source,
}

impl Texts<'_> {
    /// Reads a version that is in the base's fork, or in the records of either side.
    async fn read_earlier(
        &mut self,
        path: &[u8],
        entry: &Entry,
        node: &Node,
    ) -> Result<Vec<u8>, Failure> {
        if !node.is_text {
            return Ok(Vec::new());
        }
        if node.has_content_of(&entry.true_base) {
            return self.source.before.read_frozen(path, node).await;
        }

        let place = Place::Recorded(node.hash);
        let recorded = match self.target.read(place.clone(), node).await {
            Err(failure) => self.source.after.read(place, node).await.or(Err(failure)),
            found => found,
        };
        let damaged = || Failure::refused("the record of earlier applies is damaged", "");
        recorded
            .and_then(|text| text.ok_or_else(damaged))
            .map_err(|failure| failure.and("delete it to apply without it"))
    }

    /// Finds the texts of `receiver` that lack some of their last apply.
    pub async fn lacking(
        &mut self,
        record: &Record,
        entries: &Entries,
        receiver: Receiver,
    ) -> Result<Lacking, Failure> {
        let mut lacking = Lacking::new();
        for (path, one) in record {
            let Some(entry) = entries.get(path) else {
                continue;
            };
            let (now, side) = match receiver {
                Receiver::Target => (&entry.target, &mut *self.target),
                Receiver::Source => (&entry.source, &mut self.source.after),
            };
            if !needs_lines(one, *now) {
                continue;
            }

            let Some(text) = side.read(Place::Path(path.clone()), now).await? else {
                continue;
            };
            // That base may have come from the record of a third VM.
            let Ok(base) = self.read_earlier(path, entry, &one.base).await else {
                continue;
            };
            let applied = self.read_earlier(path, entry, &one.source).await?;
            // A conflict hides the answer. Lines that the change had removed then give it away.
            let again = lines::merge([&base, &text, &applied], OnConflict::Target, "");
            let [old, now, new] =
                [&base, &text, &applied].map(|text| BTreeSet::from_iter(lines::split(text)));
            let has_old_lines =
                again.has_conflict && old.difference(&new).any(|line| now.contains(line));
            if again.text != text || has_old_lines {
                lacking.insert(path.clone());
            }
        }
        Ok(lacking)
    }

    /// Completes the result of an entry whose texts both sides have changed.
    pub async fn merge(
        &mut self,
        path: &[u8],
        entry: &mut Entry,
        policy: OnConflict,
    ) -> Result<(), Failure> {
        let base = self.read_earlier(path, entry, &entry.base).await?;
        let (ours, theirs) = try_join!(
            self.target.read(Place::Path(path.to_vec()), &entry.target),
            self.source.after.read_frozen(path, &entry.source)
        )?;
        let Some(ours) = ours else {
            entry.withhold(Conflict::Edited);
            return Ok(());
        };

        let merged = lines::merge([&base, &ours, &theirs], policy, &self.source.name);
        match policy {
            _ if !merged.has_conflict => {}
            OnConflict::Unspecified | OnConflict::Markers => entry.conflict = Some(Conflict::Lines),
            OnConflict::Target => entry.is_overruled = true,
            OnConflict::Source => {}
        }
        entry.result.size = merged.text.len() as u64;
        entry.result.hash = blake3::hash(&merged.text).into();
        entry.result.is_text = entry.result.size <= MAX_TEXT;
        entry.merged = (merged.text != ours && merged.text != theirs).then_some(merged.text);
        Ok(())
    }
}
