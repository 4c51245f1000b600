//! Settings that a fork's guest receives.

use super::fields::{MAX_LABELS, invalid};
use crate::{model::Labels, names, problem::Problem, response::Rejection};

/// Maximum length of a value in bytes.
const MAX_VALUE: usize = 4096;
/// Maximum total size of all keys and values in bytes.
const MAX_SETTINGS: usize = 16 << 10;

/// Refuses too many or too long settings, invalid keys, and values that contain NUL bytes.
pub(super) fn check(settings: &Labels) -> Result<(), Rejection> {
    if settings.len() > MAX_LABELS {
        return Err(invalid("settings", Problem::AtMost { max: MAX_LABELS }));
    }

    for (key, value) in settings {
        if !names::is_key(key) {
            return Err(invalid(
                "settings",
                Problem::BadSettingKey {
                    shown: names::shown(key),
                },
            ));
        }
        if value.len() > MAX_VALUE || value.contains('\0') {
            return Err(invalid(
                "settings",
                Problem::BadSettingValue {
                    key: key.clone(),
                    max: MAX_VALUE,
                },
            ));
        }
    }

    let bytes: usize = settings
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if bytes > MAX_SETTINGS {
        return Err(invalid(
            "settings",
            Problem::SettingsTooLarge {
                max: MAX_SETTINGS,
                bytes,
            },
        ));
    }
    Ok(())
}
