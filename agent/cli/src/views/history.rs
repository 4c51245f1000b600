//! Steps of a history, and differences between machines.

use proto::v1;
use serde::Serialize;

use super::{TimeView, age, time, time_text};
use crate::output::{Row, printable};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryStepView {
    pub snapshot: String,
    pub name: String,
    pub vm: String,
    pub author: String,
    pub message: String,
    pub created_at: Option<TimeView>,
    pub added_bytes: u64,
}

impl From<v1::HistoryStep> for HistoryStepView {
    fn from(step: v1::HistoryStep) -> Self {
        Self {
            snapshot: step.snapshot,
            name: step.name,
            vm: step.vm,
            author: step.author,
            message: step.message,
            created_at: time(step.created_at),
            added_bytes: step.added_bytes,
        }
    }
}

impl Row for HistoryStepView {
    const MINOR: &'static [&'static str] = &["AUTHOR", "VM", "ADDED"];

    fn header(wide: bool) -> Vec<&'static str> {
        vec![
            "SNAPSHOT",
            "NAME",
            "VM",
            "AUTHOR",
            if wide { "TIME" } else { "AGE" },
            "ADDED",
            "MESSAGE",
        ]
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let when = if wide {
            time_text(self.created_at)
        } else {
            age(self.created_at)
        };
        vec![
            self.snapshot.clone(),
            self.name.clone(),
            self.vm.clone(),
            self.author.clone(),
            when,
            units::show_size(self.added_bytes),
            self.message.clone(),
        ]
    }
}

/// One line, and those of the patch. Of the guest's control characters, only tabs in a patch stay.
pub fn difference_text(difference: &v1::Difference) -> String {
    let mut text = format!(
        "{:8} {:8} {}",
        difference.change,
        difference.kind,
        printable(&difference.name)
    );
    if !difference.detail.is_empty() {
        text += &format!(" ({})", difference.detail);
    }
    for line in difference.patch.lines() {
        text += &format!(
            "\n{}",
            line.split('\t')
                .map(printable)
                .collect::<Vec<_>>()
                .join("\t")
        );
    }
    text
}
