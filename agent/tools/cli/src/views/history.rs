//! Steps of a history, and differences between machines.

use proto::v1;
use serde::Serialize;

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
        column("STEP", |step| step.reference.clone()),
        column("MESSAGE", |step| match step.gap.as_str() {
            "" => step.message.clone(),
            gap => format!("[{gap}]"),
        }),
    ];
    const MINOR: &'static [&'static str] = &["AUTHOR", "VM", "ADDED"];
}

/// A step in a history with checkpoints.
#[derive(Serialize)]
pub struct StepRow(pub v1::HistoryStep);

impl Row for StepRow {
    const COLUMNS: &'static [Column<Self>] = &[
        column("STEP", |row| row.0.reference.clone()),
        wide("SNAPSHOT", |row| row.0.snapshot.clone()),
        wide("TIME", |row| time_text(row.0.created_at)),
        narrow("AGE", |row| age(row.0.created_at)),
        column("ADDED", |row| units::show_size(row.0.added_bytes)),
        column("EXIT", |row| {
            row.0
                .exit_code
                .map(|code| code.to_string())
                .unwrap_or_default()
        }),
        column("COMMAND", |row| step_text(&row.0)),
    ];
}

fn step_text(step: &v1::HistoryStep) -> String {
    let mut parts = vec![step.command.clone()];
    if !step.name.is_empty() {
        parts.push(format!("@{}", step.name));
    }
    parts.push(step.message.clone());
    if let Some(command) = step.overlapping.first() {
        parts.push(match step.overlapping.len() - 1 {
            0 => format!("[during: {command:.40}]"),
            others => format!("[during: {command:.40}, and {others} more]"),
        });
    }
    if !step.gap.is_empty() {
        parts.push(format!("[no checkpoint: {}]", step.gap));
    }

    parts.retain(|part| !part.is_empty());
    printable(&parts.join("  ")).to_string()
}

pub fn policy_text(policy: v1::CheckpointPolicy) -> String {
    if !policy.enabled {
        return "checkpoints are off".to_owned();
    }
    format!(
        "checkpoints are on: at most {}, in {}",
        policy.keep,
        units::show_size(policy.max_bytes)
    )
}

pub fn test_text(test: &v1::BisectTest) -> String {
    let reference = test.step.as_ref().map_or("", |step| &step.reference);
    let mut text = format!("{:8} {reference}", test.verdict);
    if test.exit_code != 0 {
        let first_line = test.output.lines().next().unwrap_or_default();
        text += &format!(
            "  exit code {}  {:.200}",
            test.exit_code,
            printable(first_line)
        );
    }
    text.trim_end().to_owned()
}

pub fn bisection_text(result: &v1::BisectResponse) -> String {
    let line = |title, step: &v1::HistoryStep| {
        format!(
            "{title}: {}",
            [step.reference.clone(), step_text(step)]
                .join("  ")
                .trim_start()
        )
    };

    let mut lines = Vec::new();
    lines.extend(
        result
            .first_bad
            .iter()
            .map(|step| line("first bad step", step)),
    );
    lines.extend(
        result
            .untested
            .iter()
            .map(|step| line("or an untested", step)),
    );
    lines.extend(
        result
            .last_good
            .iter()
            .map(|step| line("last good step", step)),
    );
    lines.join("\n")
}

/// One line, and those of the patch.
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
    if !difference.patch.is_empty() {
        text += &format!("\n{}", patch_text(&difference.patch));
    }
    text
}

/// Of the guest's control characters, only tabs and the ends of lines stay.
pub fn patch_text(patch: &str) -> String {
    let lines = patch
        .lines()
        .map(|line| Vec::from_iter(line.split('\t').map(printable)).join("\t"));
    Vec::from_iter(lines).join("\n")
}

pub fn change_text(change: &v1::FileChange) -> String {
    let text = format!("{:9} {}", change.action, printable(&change.path));
    match change.detail.as_str() {
        "" => text,
        detail => format!("{text} ({detail})"),
    }
}
