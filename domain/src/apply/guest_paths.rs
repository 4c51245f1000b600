//! The paths at which a guest can mount layers and volumes.

use super::fields::{check_line, invalid};
use crate::{
    model::{AppLayers, VolumeMounts},
    problem::Problem,
    response::Rejection,
};

/// Maximum length of a path, bytes.
const MAX_PATH: usize = 255;
/// Folders that the guest's agent needs.
const RESERVED: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/lib/forkypig"];

/// Refuses a path at which nothing can be mounted.
pub(super) fn check(field: &str, path: &str) -> Result<(), Rejection> {
    check_line(field, path)?;
    if path.len() > MAX_PATH || !is_normalized(path) {
        return Err(invalid(field, Problem::BadLayerPath { max: MAX_PATH }));
    }

    if let Some(reserved) = RESERVED.iter().find(|reserved| overlap(path, reserved)) {
        let problem = Problem::ReservedLayerPath {
            path: path.to_owned(),
            reserved: (*reserved).to_owned(),
        };
        return Err(invalid(field, problem));
    }
    Ok(())
}

/// Refuses a path that is one of `others`, or lies above or below one.
pub(super) fn check_apart<'a>(
    field: &str,
    path: &str,
    mut others: impl Iterator<Item = &'a String>,
) -> Result<(), Rejection> {
    if let Some(other) = others.find(|other| overlap(path, other)) {
        let problem = Problem::NestedLayerPaths {
            path: path.to_owned(),
            other: other.clone(),
        };
        return Err(invalid(field, problem));
    }
    Ok(())
}

/// Refuses layers and volumes that would hide each other.
pub(super) fn check_layers_apart(
    layers: &AppLayers,
    volumes: &VolumeMounts,
) -> Result<(), Rejection> {
    volumes
        .keys()
        .try_for_each(|path| check_apart("volume", path, layers.mounts.keys()))
}

/// True if a path is absolute, and has no empty component, `.` or `..`.
pub(super) fn is_normalized(path: &str) -> bool {
    path.strip_prefix('/')
        .is_some_and(|rest| rest.split('/').all(|name| !matches!(name, "" | "." | "..")))
}

/// True if one path is the other or lies below it.
fn overlap(one: &str, other: &str) -> bool {
    one.split('/')
        .zip(other.split('/'))
        .all(|(one, other)| one == other)
}
