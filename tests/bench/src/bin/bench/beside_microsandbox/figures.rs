//! The figures of the comparison with microsandbox, their goals, and their table in docs/benchmarks.md.

use std::collections::BTreeMap;

use crate::report::{Held, Series};

/// A value that is measured of both products. Less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    FirstFork,
    NextFork,
    FourCopies,
    ColdStart,
    Stop,
    Gap,
    Memory,
    FirstDisk,
    FurtherDisk,
    /// The time until this many copies have answered an HTTP request.
    Http(usize),
}

impl Figure {
    fn name(self) -> String {
        match self {
            Self::FirstFork => "first fork, until the copy answers",
            Self::NextFork => "next fork, until the copy answers",
            Self::FourCopies => "four copies, until all answer",
            Self::ColdStart => "cold start, until the first output",
            Self::Stop => "longest stop of the parent's vCPU",
            Self::Gap => "longest gap in the parent's output",
            Self::Memory => "memory of an idle copy (PSS)",
            Self::FirstDisk => "disk space of the first fork",
            Self::FurtherDisk => "disk space of a further copy",
            Self::Http(count) => return format!("{count} at once, until all answer HTTP"),
        }
        .to_owned()
    }

    /// How many times better than microsandbox the result should be.
    fn goal(self) -> f64 {
        match self {
            Self::FirstFork | Self::Http(1) => 3.0,
            Self::NextFork => 5.0,
            Self::FourCopies | Self::Http(_) => 4.0,
            Self::ColdStart => 1.5,
            Self::Stop => 22.0,
            Self::Gap | Self::Memory | Self::FirstDisk | Self::FurtherDisk => 1.0,
        }
    }

    fn show(self, value: f64) -> String {
        match self {
            Self::Memory | Self::FirstDisk | Self::FurtherDisk => format!("{value:.2} MiB"),
            _ => format!("{value:.0} ms"),
        }
    }
}

/// The measurements of one product.
#[derive(Default)]
pub struct Figures {
    values: BTreeMap<Figure, Vec<f64>>,
    /// How often the product gave up.
    pub failures: u32,
}

impl Figures {
    /// Records and prints a measurement, in milliseconds or MiB.
    pub fn add(&mut self, figure: Figure, value: f64) {
        eprintln!("    {}: {}", figure.name(), figure.show(value));
        self.values.entry(figure).or_default().push(value);
    }

    fn series(&self, figure: Figure) -> Option<Series> {
        Series::of(self.values.get(&figure)?.clone())
    }

    fn cell(&self, figure: Figure) -> String {
        self.series(figure).map_or("gave up".to_owned(), |series| {
            format!("{} ({})", figure.show(series.median), series.n)
        })
    }
}

/// Returns the ratio of the medians; `None` if microsandbox never got this far.
fn compare([ours, theirs]: &[Figures; 2], figure: Figure) -> Option<Held> {
    let ratio = theirs.series(figure)?.median / ours.series(figure)?.median;
    let what = format!("{}: times better", figure.name());
    let note = format!(
        "{}, microsandbox {}",
        ours.cell(figure),
        theirs.cell(figure)
    );
    Some(Held::at_least("kvm", &what, ratio, figure.goal(), "").noted(note))
}

/// Compares our figures, which come first in `both`, with those of microsandbox.
pub fn held(both: &[Figures; 2]) -> Vec<Held> {
    let figures = both[0].values.keys();
    figures
        .filter_map(|figure| compare(both, *figure))
        .collect()
}

/// Formats the comparison and the description of the machine as Markdown.
pub fn table(both: &[Figures; 2], machine: &[(String, String)]) -> String {
    let [ours, theirs] = both;
    let mut text = "| median (runs) | Forky Pig | microsandbox | times better | goal |\n|---|---|---|---|---|\n".to_owned();
    for &figure in ours.values.keys() {
        let ratio = compare(both, figure).map_or(String::new(), |held| {
            let missed = if held.is_kept() { "" } else { ", missed" };
            format!("{:.2}{missed}", held.measured)
        });
        let cells = [
            figure.name(),
            ours.cell(figure),
            theirs.cell(figure),
            ratio,
            figure.goal().to_string(),
        ];
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text += &format!(
        "\nVMs with which microsandbox gave up: {}.\n\n```\n",
        theirs.failures
    );
    for (name, value) in machine {
        text += &format!("{name:12} {value}\n");
    }
    text + "```\n"
}
