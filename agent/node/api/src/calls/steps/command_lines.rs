//! Encrypts the command lines of steps. Users put passwords into them, and the state is in every backup.

use common::cluster::vault::OpenVault;
use domain::{State, short_line};
use proto::v1;
use tokio::time::Instant;

use crate::{
    calls::{cluster_access::ClusterAccess, vault},
    errors::ApiError,
};

/// Stands for a line that could not be encrypted, or whose vault the cluster has lost.
const UNKNOWN: &str = "(the command is not known)";

/// Converts command lines to the form of [`domain::Step::command`], and back.
pub struct CommandLines {
    vault: Option<OpenVault>,
}

impl CommandLines {
    pub fn of(cluster: &ClusterAccess, state: &State) -> Self {
        Self {
            vault: OpenVault::open(state, &cluster.authority()),
        }
    }

    /// Like [`Self::of`], but first creates the vault if there is none.
    pub async fn for_storing(cluster: &ClusterAccess, deadline: Instant) -> Result<Self, ApiError> {
        let mut lines = Self::of(cluster, &cluster.state());
        if lines.vault.is_none() {
            lines.vault = vault::open_or_create(cluster, deadline).await?;
        }
        Ok(lines)
    }

    /// The stored form of a step's command. A step must not fail for its line, so that may become [`UNKNOWN`].
    pub async fn of_step(cluster: &ClusterAccess, command: &str, deadline: Instant) -> String {
        let lines = Self::for_storing(cluster, deadline).await;
        let stored = lines.and_then(|lines| lines.stored(command));
        stored.unwrap_or_else(|error| {
            tracing::warn!(%error, "a step's command cannot be encrypted, and is not recorded");
            UNKNOWN.to_owned()
        })
    }

    pub fn stored(&self, command: &str) -> Result<String, ApiError> {
        let line = short_line(command);
        if line.is_empty() {
            return Ok(line);
        }

        let Some(vault) = &self.vault else {
            return Ok(UNKNOWN.to_owned());
        };
        let encrypted = vault
            .encrypt_command(&line)
            .map_err(|_| ApiError::Internal("cannot encrypt a command".to_owned()))?;
        Ok(vault::encode_line(&encrypted))
    }

    /// The text of a stored line.
    pub fn shown(&self, stored: &str) -> String {
        let Some(encrypted) = vault::decode_line(stored.as_bytes()) else {
            return stored.to_owned();
        };
        self.vault
            .as_ref()
            .and_then(|vault| vault.command(&encrypted))
            .unwrap_or_else(|| UNKNOWN.to_owned())
    }

    /// Replaces the stored lines in the steps of a history by their text.
    pub fn show_in(&self, steps: &mut [v1::HistoryStep]) {
        for step in steps {
            for line in step.overlapping.iter_mut().chain([&mut step.command]) {
                *line = self.shown(line);
            }
        }
    }
}
