//! Traces when vCPUs enter their guests. This shows how long a vCPU stood still, in the same way for every product.

use std::{fs, path::PathBuf};

use anyhow::Context as _;

const TRACING: &str = "/sys/kernel/tracing";

/// A trace of the event `kvm:kvm_entry`, in a buffer of its own.
pub struct Entries(PathBuf);

impl Entries {
    /// Starts the trace. Only the VM of interest may be running now.
    pub fn record() -> anyhow::Result<Self> {
        let instance = format!("{TRACING}/instances/forkypig-{}", std::process::id());
        fs::create_dir(&instance).with_context(|| format!("is tracefs mounted at {TRACING}?"))?;
        let entries = Self(instance.into());
        fs::write(entries.0.join("buffer_size_kb"), "8192")?;
        fs::write(entries.0.join("events/kvm/kvm_entry/enable"), "1")?;
        Ok(entries)
    }

    /// Ends the trace.
    pub fn stop(&self) -> anyhow::Result<()> {
        Ok(fs::write(self.0.join("tracing_on"), "0")?)
    }

    /// Returns the longest time between two entries of the vCPU that ran first, in milliseconds.
    pub fn longest_gap(&self) -> anyhow::Result<f64> {
        longest_gap(&fs::read_to_string(self.0.join("trace"))?)
            .context("the trace shows no running vCPU")
    }
}

impl Drop for Entries {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

fn longest_gap(trace: &str) -> Option<f64> {
    let entries = trace.lines().filter_map(|line| {
        let (thread, rest) = line.split_once(": kvm_entry")?.0.split_once('[')?;
        Some((thread, rest.rsplit(' ').next()?.parse::<f64>().ok()?))
    });
    let (first, _) = entries.clone().next()?;
    let times = entries.filter_map(|(thread, seconds)| (thread == first).then_some(seconds * 1e3));
    let gaps = times
        .clone()
        .zip(times.skip(1))
        .map(|(one, next)| next - one);
    gaps.max_by(f64::total_cmp)
}

#[cfg(test)]
mod tests {
    #[test]
    fn entries_of_a_copy_do_not_shorten_the_gap_of_its_parent() {
        let trace = "# tracer: nop
 fc_vcpu 0-418     [000] d..1.   611.000000: kvm_entry: vcpu 0, rip 0xffffffff81c00eb0
 fc_vcpu 0-418     [000] d..1.   611.250000: kvm_entry: vcpu 0, rip 0xffffffff81c00eb0
 fc_vcpu 0-502     [000] d..1.   612.000000: kvm_entry: vcpu 0, rip 0xffffffff81c00eb0
 fc_vcpu 0-418     [001] d..1.   612.750000: kvm_entry: vcpu 0, rip 0xffffffff81c00eb0";
        assert_eq!(super::longest_gap(trace), Some(1500.0));
    }
}
