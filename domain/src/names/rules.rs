//! Rules for names of objects and owners, and for keys of settings and secrets.

use crate::{owners::EVERYONE, problem::Problem, response::Rejection};

/// Maximum length of a name.
pub const MAX_NAME: usize = 63;

/// True if a name matches `[a-z0-9][a-z0-9-]{0,62}`.
pub fn is_valid(name: &str) -> bool {
    let bytes = name.as_bytes();
    bytes.len() <= MAX_NAME
        && bytes.first().is_some_and(|&b| is_lowercase_or_digit(b))
        && bytes.iter().all(|&b| is_lowercase_or_digit(b) || b == b'-')
}

fn is_lowercase_or_digit(b: u8) -> bool {
    b.is_ascii_lowercase() || b.is_ascii_digit()
}

/// Refuses an invalid name.
pub fn check_name(field: &str, name: &str) -> Result<(), Rejection> {
    if is_valid(name) {
        return Ok(());
    }
    Err(Rejection::InvalidField {
        field: field.to_owned(),
        problem: Problem::BadName { shown: shown(name) },
    })
}

/// Refuses an invalid name of a volume. The rule is that of E2B, whose clients choose such names.
pub fn check_volume_name(name: &str) -> Result<(), Rejection> {
    const LONGEST: usize = 128;

    let is_plain = name
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b));
    if is_plain && (1..=LONGEST).contains(&name.len()) {
        return Ok(());
    }
    Err(Rejection::InvalidField {
        field: "name".to_owned(),
        problem: Problem::BadVolumeName {
            shown: shown(name),
            max: LONGEST,
        },
    })
}

/// Refuses an invalid owner name, and the reserved word for all owners.
pub fn check_owner(field: &str, owner: &str) -> Result<(), Rejection> {
    check_name(field, owner)?;
    if owner != EVERYONE {
        return Ok(());
    }
    Err(Rejection::InvalidField {
        field: field.to_owned(),
        problem: Problem::ReservedOwner {
            name: owner.to_owned(),
        },
    })
}

/// True if the key of a setting or secret follows [`super::KEY_RULE`].
pub fn is_key(key: &str) -> bool {
    let bytes = key.as_bytes();
    bytes.len() <= MAX_NAME
        && bytes
            .first()
            .is_some_and(|&b| b.is_ascii_alphabetic() || b == b'_')
        && bytes
            .iter()
            .all(|&b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
}

/// Formats invalid input for messages: escaped and truncated, because it may be long or hostile.
pub fn shown(text: &str) -> String {
    let beginning: String = text.chars().take(MAX_NAME).collect();
    let rest = if beginning.len() < text.len() {
        "…"
    } else {
        ""
    };
    format!("{beginning:?}{rest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rule() {
        for good in ["a", "0", "web-1", "a-", &"x".repeat(63)] {
            assert!(is_valid(good), "{good}");
        }
        for bad in [
            "",
            "-a",
            "A",
            "a.b",
            "a/b",
            "a,b",
            "a\n",
            "ä",
            &"x".repeat(64),
            &"x".repeat(5000),
        ] {
            assert!(!is_valid(bad), "{bad}");
            assert!(check_name("name", bad).unwrap_err().to_string().len() < 400);
        }
    }

    #[test]
    fn keys_follow_the_rule() {
        for good in ["a", "_", "DB_URL", "a.b-c", "Z9", &"x".repeat(63)] {
            assert!(is_key(good), "{good}");
        }
        for bad in [
            "",
            "1a",
            ".a",
            "-a",
            "a b",
            "a=b",
            "a\0",
            "ä",
            &"x".repeat(64),
        ] {
            assert!(!is_key(bad), "{bad}");
        }
    }
}
