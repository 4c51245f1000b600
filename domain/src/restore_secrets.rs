//! Keeps the vault of a restored backup readable, and keeps the backup from reviving deleted or replaced secrets.

use std::sync::Arc;

use crate::State;

/// The conflict of a restore that has no newer log to take these settings from.
pub(crate) const OUTDATED_SETTINGS: &str = "secrets, quotas and isolation limits are those of the backup, and may be outdated: \
    delete, replace or tighten them again if you have done so since";

impl State {
    /// Lets all authorities open the vault that can open the same vault in `other`.
    pub fn merge_vault_keys(&mut self, other: &State) {
        if self.has_vault_of(other)
            && let (Some(own), Some(other)) = (&mut self.vault, &other.vault)
        {
            Arc::make_mut(own).keys.extend(other.keys.clone());
        }
    }

    /// Takes the secrets of a `newer` state. If that has another vault, the backup's stays as long as it can be opened,
    /// because the secrets of its forks and its command lines need it.
    pub(crate) fn keep_newer_secrets(&mut self, newer: &State) {
        self.merge_vault_keys(newer);
        if self.has_vault_of(newer) {
            // A log that began with a restore can have older values. A secret that it lacks may have been withdrawn.
            let of_backup = std::mem::replace(&mut self.secrets, newer.secrets.clone());
            for (owner, secrets) in &mut self.secrets {
                for (name, logged) in Arc::make_mut(secrets) {
                    let own = of_backup.get(owner).and_then(|all| all.get(name));
                    if let Some(own) = own.filter(|own| own.updated_at > logged.updated_at) {
                        *logged = Arc::clone(own);
                    }
                }
            }
        } else if self.vault.is_none() || (self.is_vault_locked() && newer.has_open_vault()) {
            self.vault.clone_from(&newer.vault);
            self.secrets.clone_from(&newer.secrets);
            if let (Some(own), Some(logged)) = (&mut self.bucket, &newer.bucket)
                && own.settings.location == logged.settings.location
            {
                let sealed = &logged.settings.sealed_secrets;
                Arc::make_mut(&mut own.settings)
                    .sealed_secrets
                    .clone_from(sealed);
            }
        }
    }

    fn has_vault_of(&self, other: &State) -> bool {
        let both = self.vault.as_ref().zip(other.vault.as_ref());
        both.is_some_and(|(own, other)| own.certificate == other.certificate)
    }

    fn has_open_vault(&self) -> bool {
        self.vault.is_some() && !self.is_vault_locked()
    }

    /// True if the vault has no key for the newest authority.
    fn is_vault_locked(&self) -> bool {
        let both = self.vault.as_ref().zip(self.replacement.as_ref());
        both.is_some_and(|(vault, replacement)| {
            !vault.keys.contains_key(&replacement.new.fingerprint)
        })
    }

    /// Says what has become of this backup's secrets in the `restored` state. `newer` is the log that corrected it.
    pub fn secret_conflicts(&self, restored: &State, newer: Option<&State>) -> Vec<String> {
        let mut conflicts = Vec::new();
        if self.vault.is_some() && (restored.is_vault_locked() || !self.has_vault_of(restored)) {
            conflicts.push(
                "the backup's secrets, the secrets of its forks, its command lines and its credentials for the store are \
                 encrypted for an earlier authority, and are lost: restore a backup from after `fpagent authority replace`, \
                 or on a node whose log is intact"
                    .to_owned(),
            );
        }
        let Some(newer) = newer else {
            conflicts.push(OUTDATED_SETTINGS.to_owned());
            return conflicts;
        };

        let forgotten = newer.forgotten.as_ref();
        if let Some(period) = forgotten.filter(|period| self.newest() <= period.to) {
            conflicts.push(
                "secrets, quotas and isolation limits are those of this node's log, which began with a restore, and may be \
                 outdated: delete, replace or tighten them again if you have done so since"
                    .to_owned(),
            );
            for (owner, secrets) in &restored.secrets {
                let doubtful = secrets.iter().filter(|(name, secret)| {
                    secret.updated_at <= period.to && self.secret(owner, name).is_none()
                });
                conflicts.extend(doubtful.map(|(name, _)| {
                    format!("secret {name} of {owner} is kept, although the backup lacks it: delete it if it was withdrawn")
                }));
            }
        }
        for (owner, secrets) in &self.secrets {
            for name in secrets.keys() {
                let conflict = match restored.secret(owner, name) {
                    None => {
                        "is missing in this node's log, and stays deleted: create it again if it is needed"
                    }
                    kept if kept == newer.secret(owner, name) => continue,
                    Some(_) => {
                        "has the value of the backup, which may be outdated: replace or delete it if so"
                    }
                };
                conflicts.push(format!("secret {name} of {owner} {conflict}"));
            }
        }
        conflicts
    }
}
