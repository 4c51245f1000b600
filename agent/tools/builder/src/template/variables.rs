//! Expands variables in the arguments of steps. The template's own come first, as in Docker. Others come from root's
//! login shell, in which E2B expands them.

use client::failure::Failure;
use container::dockerfile;
use guest::container::Config;

use super::script::script;
use crate::{steps::Steps, work::refused};

pub async fn expand(text: &str, config: &Config, steps: &mut Steps<'_>) -> Result<String, Failure> {
    let mut known = config.clone();
    let missing: Vec<_> = references(text)
        .filter(|name| !is_set(config, name))
        .collect();
    if !missing.is_empty() {
        let query = script(&[&["login_variables"], &missing[..]].concat());
        let output = steps.machine().await?.ask(query).await?;
        // The shell's profile may print something before the first one.
        known
            .env
            .extend(output.split('\0').skip(1).map(str::to_owned));
    }

    for name in missing.iter().filter(|name| !is_set(&known, name)) {
        eprintln!("warning: the variable {name} is not set");
    }
    dockerfile::expand(text, &known).map_err(refused)
}

fn is_set(config: &Config, name: &str) -> bool {
    config.variables().any(|(known, _)| known == name)
}

/// The names after `$` and `${`.
fn references(text: &str) -> impl Iterator<Item = &str> {
    text.split('$')
        .skip(1)
        .map(|rest| rest.strip_prefix('{').unwrap_or(rest))
        .filter(|rest| rest.starts_with(is_initial))
        .filter_map(|rest| {
            rest.split(|next| !is_initial(next) && !next.is_ascii_digit())
                .next()
        })
}

/// True if the name of a variable can start with `letter`.
fn is_initial(letter: char) -> bool {
    letter.is_ascii_alphabetic() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_a_reference_are_found() {
        let found: Vec<_> = references("a$HOME/${B_2:-$c} $(d) $1 $").collect();
        assert_eq!(found, ["HOME", "B_2", "c"]);
    }
}
