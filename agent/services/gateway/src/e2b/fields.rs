//! Refuses the fields of a request that would have no effect.

use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::{Map, Value};

/// Fields that need no action: access is always secured, the key decides the team, and clients start MCP's gateway.
const FULFILLED: [&str; 3] = ["secure", "teamID", "mcp"];

/// Takes the remaining fields of a request, with `#[serde(flatten)]`. They must be empty or false, which is how newer
/// clients send options that are not used.
#[derive(Default)]
pub struct NoOthers;

impl<'de> Deserialize<'de> for NoOthers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        for (name, value) in Map::deserialize(deserializer)? {
            if !is_unused(&value) && !FULFILLED.contains(&name.as_str()) {
                return Err(D::Error::custom(format_args!(
                    "Forky Pig does not support the field {name:?}"
                )));
            }
        }
        Ok(Self)
    }
}

fn is_unused(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_on) => !is_on,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
