//! Reads the versions of a text, to merge it or to find out whether it still has a change.

use std::collections::{BTreeMap, BTreeSet};

use client::failure::Failure;
use proto::v1::OnConflict;
use tokio::try_join;
use tree::{Applied, MAX_TEXT, Node, Place, names};

use crate::{
    decide::{Conflict, Entries, Entry},
    earlier::{Edit, is_like},
    handle::Handle,
    lines,
    moves::{self, File, MAX_COMPARED, Moves},
    reverts,
    select::Selection,
    source::Source,
    whole::{arrives, is_deleted, taken_permissions},
};

/// The three directories of an apply.
pub struct Texts<'a> {
    pub source: &'a mut Source,
    pub target: &'a mut Handle,
}

impl Texts<'_> {
    /// Reads any version of a text: one of the three sides, the merged one, or one in the records of either side.
    pub async fn read(
        &mut self,
        path: &[u8],
        entry: &Entry,
        node: &Node,
    ) -> Result<Vec<u8>, Failure> {
        if !node.is_text {
            return Ok(Vec::new());
        }
        if let Some(merged) = entry
            .merged
            .as_ref()
            .filter(|_| node.has_content_of(&entry.result))
        {
            return Ok(merged.clone());
        }
        if node.has_content_of(&entry.true_base) {
            return self.source.before.read_frozen(path, node).await;
        }
        if node.has_content_of(&entry.source) {
            return self.source.after.read_frozen(path, node).await;
        }
        if node.has_content_of(&entry.target) {
            let edited = || {
                Failure::refused(
                    format!("{} was edited during the apply", names::show(path)),
                    "repeat the command",
                )
            };
            return self
                .target
                .read(Place::Path(path.to_vec()), node)
                .await?
                .ok_or_else(edited);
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

    /// Returns the index of the first of `edits` that `change` reverts. `applies` have the other earlier versions.
    pub async fn find_reverted(
        &mut self,
        path: &[u8],
        entry: &Entry,
        applies: &[&Applied],
        edits: &[Edit],
        change: Edit,
    ) -> Result<Option<usize>, Failure> {
        if edits.is_empty() || is_like(change.old, change.new) {
            return Ok(None);
        }
        let versions_until = |at: Option<u128>| {
            let earlier = applies
                .iter()
                .filter(move |one| at.is_none_or(|at| one.at <= at));
            earlier
                .flat_map(|one| [one.base, one.source, one.before, one.result])
                .chain([entry.true_base])
        };
        let earlier = Vec::from_iter(versions_until(None));

        // What is no text counts as a single line. So does a text that is gone, with a third VM or with an undo.
        let mut texts = BTreeMap::new();
        for node in earlier
            .iter()
            .chain([&change.old, &change.new])
            .filter(|node| node.has_content())
        {
            if texts.contains_key(&node.hash) {
                continue;
            }
            let text = match self.read(path, entry, node).await {
                Err(failure)
                    if [change.old, change.new].contains(node) && !earlier.contains(node) =>
                {
                    return Err(failure);
                }
                text => text.ok().filter(|text| !text.is_empty()),
            };
            texts.insert(
                node.hash,
                text.unwrap_or_else(|| format!("content {}", blake3::Hash::from(node.hash)).into()),
            );
        }

        let text = |node: Node| {
            texts
                .get(&node.hash)
                .filter(|_| node.has_content())
                .map_or(b"".as_slice(), Vec::as_slice)
        };
        let hunks = reverts::hunks(text(change.old), text(change.new));
        Ok(edits.iter().position(|edit| {
            let is_opposite = is_like(edit.old, change.new) && is_like(edit.new, change.old);
            let known = versions_until(edit.delivered_at).flat_map(|node| lines::split(text(node)));
            let known = BTreeSet::from_iter(known);
            let edited = reverts::hunks(text(edit.old), text(edit.new));
            is_opposite
                || edited
                    .iter()
                    .any(|edit| hunks.iter().any(|hunk| hunk.reverts(edit, &known)))
        }))
    }

    /// Finds the new paths of the files that `entries` delete, and of protected ones that the source has replaced: see [`moves::find`].
    pub async fn moves(
        &mut self,
        entries: &Entries,
        selection: Option<&Selection>,
    ) -> Result<Moves, Failure> {
        let mut deleted = Vec::new();
        let mut changed = Vec::new();
        let mut is_thorough = false;
        let mut bytes = 0;

        for (path, entry) in entries {
            let in_source = entry.left_out.unwrap_or(entry.source);
            if in_source.has_content() && !in_source.has_content_of(&entry.base) {
                is_thorough |= !arrives(entry);
                changed.push((path.clone(), entry.true_base, in_source));
            }

            let is_closed = |part| {
                entries
                    .get(part)
                    .is_some_and(|one| taken_permissions(one) != 0)
            };
            let is_protected = names::with_ancestors(path).any(is_closed);
            let is_replaced = entry.target.has_content()
                && entry.base.has_content()
                && !in_source.has_content_of(&entry.base);
            if is_deleted(entry) || is_protected && is_replaced {
                is_thorough |= is_protected || entry.target.owner != entry.base.owner;

                let mut text = None;
                if entry.target.is_text && bytes < MAX_COMPARED {
                    bytes += entry.target.size;
                    text = self
                        .target
                        .read(Place::Path(path.clone()), &entry.target)
                        .await?;
                }
                deleted.push(File {
                    path: path.clone(),
                    node: entry.base,
                    text: text.unwrap_or_default(),
                    ..File::default()
                });
            }
        }
        moves::find(self.source, selection, &deleted, changed, is_thorough).await
    }

    /// True if `now` has more conflict markers than the source of the last merge in `log` had.
    pub async fn has_markers(
        &mut self,
        path: &[u8],
        entry: &Entry,
        log: Option<&Vec<Applied>>,
        now: Node,
    ) -> Result<bool, Failure> {
        let is_merged = |one: &&Applied| {
            one.result.is_text
                && !is_like(one.result, one.source)
                && !is_like(one.result, one.before)
        };
        let Some(merge) = log.into_iter().flatten().rfind(is_merged) else {
            return Ok(false);
        };
        // A text may be about conflict markers, and so have some of its own.
        let markers = lines::count_markers(&self.read(path, entry, &now).await?);
        Ok(markers > 0
            && markers > lines::count_markers(&self.read(path, entry, &merge.source).await?))
    }

    /// Completes the result of an entry whose texts both sides have changed.
    pub async fn merge(
        &mut self,
        path: &[u8],
        entry: &mut Entry,
        policy: OnConflict,
    ) -> Result<(), Failure> {
        let base = self.read(path, entry, &entry.base).await?;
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
            OnConflict::Source => entry.discards_target = true,
        }
        entry.result.size = merged.text.len() as u64;
        entry.result.hash = blake3::hash(&merged.text).into();
        entry.result.is_text = entry.result.size <= MAX_TEXT;
        entry.merged = (merged.text != ours && merged.text != theirs).then_some(merged.text);
        Ok(())
    }
}
