//! Steps of a history, and differences between machines.

use proto::v1;

use super::{age, time_text};
use crate::output::{Column, Row, column, narrow, printable, wide};

impl Row for v1::HistoryStep {
    const COLUMNS: &'static [Column<Self>] = &[
        column("SNAPSHOT", |step| step.snapshot.clone()),
        column("NAME", |step| step.name.clone()),
        column("VM", |step| step.vm.clone()),
        column("AUTHOR", |step| step.author.clone()),
        wide("TIME", |step| time_text(step.created_at)),
        narrow("AGE", |step| age(step.created_at)),
        column("ADDED", |step| units::show_size(step.added_bytes)),
        column("MESSAGE", |step| step.message.clone()),
    ];
    const MINOR: &'static [&'static str] = &["AUTHOR", "VM", "ADDED"];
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
