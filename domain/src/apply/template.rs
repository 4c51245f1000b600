//! Moves and removes the tags of templates.

use std::sync::Arc;

use super::{fields::invalid, life::let_go, snapshot::not_ready};
use crate::{
    command::{DeleteTemplate, TagTemplate},
    ids::SnapshotId,
    kind::ObjectKind,
    model::{DEFAULT_TAG, Life, Millis, Snapshot, State, split_tag},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of tags of a snapshot.
const MAX_TAGS: usize = 64;
/// Maximum length of a template's name, and of a tag. Frameworks put hashes into both.
const MAX_LENGTH: usize = 200;
/// Milliseconds for which the replaced result of a build stays. Its client may be about to fork it by the build's id.
const REPLACED_TTL: Millis = 600_000;

impl State {
    /// The snapshots of an owner that have a tag of `template`, oldest first.
    pub fn versions<'a>(
        &'a self,
        owner: &str,
        template: &str,
    ) -> impl Iterator<Item = &'a Arc<Snapshot>> {
        let own = self
            .snapshots
            .managed()
            .filter(move |one| one.ownership.owner == owner);
        own.filter(move |one| one.references().any(|(name, _)| name == template))
    }
}

pub(super) fn check(template: &str, tags: &[String]) -> Result<(), Rejection> {
    check_word("template", template)?;
    check_count(tags.len())?;
    tags.iter().try_for_each(|tag| check_word("tags", tag))
}

/// Validates the name of a template or of a tag.
fn check_word(field: &str, word: &str) -> Result<(), Rejection> {
    let is_plain = word
        .bytes()
        .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"_.-".contains(&b));
    if !is_plain || !(1..=MAX_LENGTH).contains(&word.len()) {
        let shown = names::shown(word);
        return Err(invalid(field, Problem::BadTemplateName { shown }));
    }
    Ok(())
}

fn check_count(tags: usize) -> Result<(), Rejection> {
    match tags {
        0 => Err(invalid("tags", Problem::LessThanOne)),
        1..=MAX_TAGS => Ok(()),
        _ => Err(invalid("tags", Problem::AtMost { max: MAX_TAGS })),
    }
}

pub(super) fn tag(state: &mut State, by: &Actor, now: Millis, command: &TagTemplate) -> Outcome {
    let TagTemplate {
        snapshot,
        template,
        tags,
    } = command;
    let found = Snapshot::clone(names::snapshot(state, by, snapshot)?);
    found.check_ruled_by(by)?;
    check(template, tags)?;
    check_count(found.template.tags.len() + tags.len())?;
    if found.content.is_none() {
        return Err(not_ready(snapshot));
    }
    super::rescue::check_keeping(state, &found)?;

    let id = found.id;
    move_tags(state, now, found, template, tags);
    Ok(Response::Snapshot(id))
}

/// Stores `new` with the tags. It inherits the prepared forks and the sharing of the snapshots that had them.
pub(super) fn move_tags(
    state: &mut State,
    now: Millis,
    mut new: Snapshot,
    template: &str,
    tags: &[String],
) {
    let mut previous = holders(state, &new.ownership.owner, template, tags);
    previous.retain(|id| *id != new.id);
    for old in previous.iter().filter_map(|id| state.snapshots.get(id)) {
        new.warm = new.warm.max(old.warm);
        // A snapshot of a sandbox may contain secrets, so only the results of builds are shared by default.
        if new.template.build.is_some() {
            new.ownership.everyone |= old.ownership.everyone;
            new.ownership
                .shared_with
                .extend(old.ownership.shared_with.iter().cloned());
        }
    }

    for tag in tags {
        if tag == DEFAULT_TAG && names::is_valid(template) {
            new.name = Some(template.to_owned());
        } else {
            new.template.tags.insert(format!("{template}:{tag}"));
        }
    }
    new.life = Life::Unbounded;
    new.release_from_vm();
    state.snapshots.insert(new.id, Arc::new(new));

    for id in remove_tags(state, &previous, template, tags) {
        match state.snapshots.get_mut(&id).map(Arc::make_mut) {
            Some(old) if old.template.build.is_some() => {
                old.life = Life::Until(now.saturating_add(REPLACED_TTL));
                old.warm = 0;
            }
            _ => let_go(state, now, id),
        }
    }
}

pub(super) fn delete(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &DeleteTemplate,
) -> Outcome {
    let DeleteTemplate { template, tags } = command;
    let found = holders(state, &by.owner, template, tags);
    if found.is_empty() {
        let name = tags
            .first()
            .map_or_else(|| template.clone(), |tag| format!("{template}:{tag}"));
        return Err(names::not_found(ObjectKind::Template, &name));
    }
    for id in remove_tags(state, &found, template, tags) {
        let_go(state, now, id);
    }
    Ok(Response::Done)
}

/// An empty `tags` selects all tags of the template.
pub(super) fn is_selected((name, tag): (&str, &str), template: &str, tags: &[String]) -> bool {
    name == template && (tags.is_empty() || tags.iter().any(|one| one == tag))
}

fn holders(state: &State, owner: &str, template: &str, tags: &[String]) -> Vec<SnapshotId> {
    let all = state.versions(owner, template);
    all.filter(|one| {
        one.references()
            .any(|reference| is_selected(reference, template, tags))
    })
    .map(|one| one.id)
    .collect()
}

/// Returns the snapshots that have lost their last tag.
fn remove_tags(
    state: &mut State,
    from: &[SnapshotId],
    template: &str,
    tags: &[String],
) -> Vec<SnapshotId> {
    let mut unnamed = Vec::new();
    let is_removed = |text: &str| is_selected(split_tag(text), template, tags);
    for id in from {
        if let Some(snapshot) = state.snapshots.get_mut(id).map(Arc::make_mut) {
            snapshot.name.take_if(|name| is_removed(name));
            snapshot.template.tags.retain(|tag| !is_removed(tag));
            if !snapshot.is_named() {
                unnamed.push(*id);
            }
        }
    }
    unnamed
}
