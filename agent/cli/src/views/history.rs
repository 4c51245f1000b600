//! Steps of a history, and differences between machines.

use proto::v1;

use super::{age, time_text};
use crate::output::{Row, printable};

impl Row for v1::HistoryStep {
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
