//! The YAML of Compose files as JSON, and the rules by which Compose merges it.

use builder::work::refused;
use client::failure::Failure;
use container::dockerfile::Variables;
use serde::Deserialize as _;
use serde_json::{Map, Value};
use serde_norway::{Deserializer, Value as Yaml};

use super::variables::Shell;

/// Returns the documents of a file, with their variables replaced. A `KEY` with the tag `!reset` or `!override` gets a
/// neighbour `!KEY`, which makes [`merge`] drop the earlier value.
pub fn parse(text: &str, shell: &mut Shell, scope: &Variables) -> Result<Vec<Value>, Failure> {
    Deserializer::from_str(text)
        .map(|document| convert(&Yaml::deserialize(document).map_err(refused)?, shell, scope))
        .collect()
}

fn convert(yaml: &Yaml, shell: &mut Shell, scope: &Variables) -> Result<Value, Failure> {
    let mapping = match yaml {
        Yaml::Mapping(mapping) => mapping,
        Yaml::Sequence(items) => {
            return items
                .iter()
                .map(|item| convert(item, shell, scope))
                .collect();
        }
        Yaml::Tagged(tagged) => return convert(&tagged.value, shell, scope),
        Yaml::String(text) => return Ok(shell.expand(text, scope)?.into()),
        // A path or a name may look like a number.
        Yaml::Number(number) => return Ok(number.to_string().into()),
        other => return serde_json::to_value(other).map_err(refused),
    };

    let mut result = Map::new();
    for (key, value) in mapping {
        let key = match key {
            Yaml::Number(number) => number.to_string(),
            other => other.as_str().unwrap_or_default().to_owned(),
        };
        if let Yaml::Tagged(tagged) = value {
            result.insert(format!("!{key}"), true.into());
            if tagged.tag == "reset" {
                continue;
            }
        }
        result.insert(key, convert(value, shell, scope)?);
    }

    let inherited = result.remove("<<").unwrap_or_default();
    for (key, value) in items(&inherited).iter().flat_map(entries) {
        result.entry(key).or_insert_with(|| value.clone());
    }
    Ok(result.into())
}

pub fn merge(base: &mut Value, later: Value) {
    match (base, later) {
        (Value::Object(base), Value::Object(later)) => {
            base.retain(|key, _| !later.contains_key(&format!("!{key}")));
            for (key, value) in later {
                merge(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Array(base), Value::Array(later)) => base.extend(later),
        (Value::Object(_) | Value::Array(_), Value::Null) => {}
        (base, later) => *base = later,
    }
}

/// Drops the `!KEY` entries from a value that will not be merged again.
pub fn without_marks(value: Value) -> Value {
    let Value::Object(entries) = value else {
        return value;
    };
    let kept = entries.into_iter().filter(|(key, _)| !key.starts_with('!'));
    kept.map(|(key, one)| (key, without_marks(one))).collect()
}

/// Returns a text, unless it is empty, which Compose treats like a missing one.
pub fn filled(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// Compose also takes the words of YAML 1.1.
pub fn is_true(value: &Value) -> bool {
    let word = value.as_str().unwrap_or_default().to_lowercase();
    *value == true || ["true", "y", "yes", "on"].contains(&word.as_str())
}

pub fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// A single value counts as a list of one.
pub fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        one => std::slice::from_ref(one),
    }
}

pub fn texts(value: &Value) -> impl Iterator<Item = &str> {
    items(value).iter().filter_map(Value::as_str)
}

/// Returns `key` of a long form, or the short form that stands for it.
pub fn field<'a>(value: &'a Value, key: &str) -> Option<&'a str> {
    value.get(key).unwrap_or(value).as_str()
}

/// Turns a list of `NAME=VALUE` and `NAME` into the mapping that means the same.
pub fn to_mapping(value: &mut Value) {
    if value.is_array() {
        let pairs = texts(value).map(|text| match text.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (text, None),
        });
        *value = pairs.collect();
    }
}
