//! Values that many objects have.

use std::collections::BTreeMap;

/// A point in time by the proposer's clock: milliseconds since the Unix epoch.
pub type Millis = u64;

/// Key-value labels that users attach to an object.
pub type Labels = BTreeMap<String, String>;
