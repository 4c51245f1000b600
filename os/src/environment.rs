//! The environment of the short-lived tools that the agent runs. Other processes inherit none: see [`crate::process`].

use std::{env, process::Command};

/// Removes the AWS variables, in which the agent may have the credentials of the cluster's store.
pub fn hide_credentials(command: &mut Command) -> &mut Command {
    for (name, _) in env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"AWS_") {
            command.env_remove(name);
        }
    }
    command
}
