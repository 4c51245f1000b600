//! Separates the warnings of a guest from its failed steps. The state stores both in one list.

use guest::channel::message::{DISK_WARNING_STEP, WARNING_STEP};

#[derive(Default)]
pub struct Steps {
    pub failed: Vec<String>,
    pub warnings: Vec<String>,
}

impl Steps {
    pub fn of(reported: &[String]) -> Self {
        let mut steps = Self::default();
        for step in reported {
            match step.split_once(": ") {
                Some((WARNING_STEP | DISK_WARNING_STEP, warning)) => {
                    steps.warnings.push(warning.to_owned())
                }
                _ => steps.failed.push(step.clone()),
            }
        }
        steps
    }
}
