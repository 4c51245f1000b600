//! Prints results as the lines that `tests/bench/page/figures.py` reads.

use std::time::Instant;

use anyhow::Context as _;
use serde::Serialize;

/// A measured value, beside a baseline of the same run and with the same unit.
#[derive(Debug, Serialize)]
pub struct Figure<'a> {
    pub what: &'a str,
    pub value: f64,
    pub unit: &'a str,
    pub baseline: f64,
    /// What the baseline has measured.
    pub beside: &'a str,
}

impl Figure<'_> {
    pub fn print(&self) -> anyhow::Result<()> {
        println!("figure {}", serde_json::to_string(self)?);
        Ok(())
    }
}

pub fn median(values: &[f64]) -> anyhow::Result<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.get(sorted.len() / 2);
    middle.copied().context("nothing was measured")
}

pub fn largest(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

pub fn seconds_since(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64()
}
