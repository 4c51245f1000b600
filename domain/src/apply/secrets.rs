//! Stores encrypted secrets, and keeps their key readable while the cluster's authority is replaced.

use std::sync::Arc;

use super::fields::{check_labels, invalid};
use crate::{
    command::{CreateVault, PutSecret, ReplaceAuthority},
    kind::ObjectKind,
    model::{Millis, Secret, State, Vault},
    names,
    owners::Actor,
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of secrets of an owner.
const MAX_SECRETS: usize = 256;

impl State {
    pub fn secret(&self, owner: &str, name: &str) -> Option<&Arc<Secret>> {
        self.secrets.get(owner)?.get(name)
    }
}

pub(super) fn create_vault(state: &mut State, command: &CreateVault) -> Outcome {
    let CreateVault { authority, vault } = command;
    if state
        .vault
        .as_ref()
        .is_some_and(|vault| vault.keys.contains_key(authority))
    {
        return Ok(Response::Done);
    }
    // The proposer has encrypted the key for one authority only.
    let replacement = state.replacement.as_ref();
    if replacement.is_some_and(|one| one.is_open() || one.new.fingerprint != *authority) {
        return Err(invalid("secret", Problem::VaultDuringReplacement));
    }
    state.secrets.clear();
    state.vault = Some(Arc::new(vault.clone()));
    Ok(Response::Done)
}

/// Returns the vault as the old and the new authority of a replacement can open it.
pub(super) fn vault_for(
    state: &State,
    command: &ReplaceAuthority,
) -> Result<Option<Arc<Vault>>, Rejection> {
    let mut vault = state.vault.clone();
    let old = command.old.fingerprint;
    if let Some(vault) = vault.as_mut().filter(|vault| vault.keys.contains_key(&old)) {
        if command.vault_key.is_empty() {
            return Err(invalid("authority", Problem::VaultDuringReplacement));
        }
        let keys = &mut Arc::make_mut(vault).keys;
        keys.retain(|authority, _| *authority == old);
        keys.insert(command.new.fingerprint, command.vault_key.clone());
    }
    Ok(vault)
}

pub(super) fn put(state: &mut State, by: &Actor, now: Millis, command: &PutSecret) -> Outcome {
    let PutSecret {
        name,
        sealed,
        labels,
        replace,
    } = command;

    names::check_owner("owner", &by.owner)?;
    if !names::is_key(name) {
        return Err(invalid(
            "name",
            Problem::BadSettingKey {
                shown: names::shown(name),
            },
        ));
    }
    labels.iter().try_for_each(check_labels)?;

    let before = state.secret(&by.owner, name);
    if before.is_some() && !replace {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Secret,
            name: name.clone(),
        });
    }
    if before.is_none()
        && state
            .secrets
            .get(&by.owner)
            .is_some_and(|all| all.len() >= MAX_SECRETS)
    {
        return Err(invalid("secrets", Problem::AtMost { max: MAX_SECRETS }));
    }

    let secret = Secret {
        sealed: sealed.clone(),
        labels: labels
            .as_ref()
            .or(before.map(|before| &before.labels))
            .cloned()
            .unwrap_or_default(),
        version: before.map_or(1, |before| before.version + 1),
        created_at: before.map_or(now, |before| before.created_at),
        updated_at: now,
    };
    let all = state.secrets.entry(by.owner.clone()).or_default();
    Arc::make_mut(all).insert(name.clone(), Arc::new(secret));
    Ok(Response::Done)
}

pub(super) fn delete(state: &mut State, by: &Actor, name: &str) -> Outcome {
    let all = state.secrets.get_mut(&by.owner);
    let removed = all.and_then(|all| Arc::make_mut(all).remove(name));
    removed.ok_or_else(|| names::not_found(ObjectKind::Secret, name))?;
    state.secrets.retain(|_, all| !all.is_empty());
    Ok(Response::Done)
}
