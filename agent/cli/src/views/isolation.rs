//! The limits of owners on nested virtualization and emulation.

use proto::v1;

use crate::output::Row;

impl Row for v1::IsolationLimit {
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["OWNER", "NESTED", "EMULATION"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.owner.clone(),
            self.nested().word().to_owned(),
            self.emulation().word().to_owned(),
        ]
    }
}
