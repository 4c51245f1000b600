//! Names the features that a CPU model has under KVM on this host. Names with `=` are no features of QEMU, but further
//! conditions for continuing a guest on another host.

use os::cpu;

use crate::qmp::ExpandedCpu;

/// Every x86-64 processor has physical addresses of this width.
const FEWEST_ADDRESS_BITS: u32 = 36;
/// Limits for an answer of QEMU, which a guest may control.
const MAX_FEATURES: usize = 900;
const MAX_NAME: usize = 64;

/// Returns QEMU's name of a model, without the words that change it.
pub(crate) fn base_name(model: &str) -> &str {
    model.split_once(',').map_or(model, |(name, _)| name)
}

/// `expanded` is what QEMU makes of `model`.
pub(crate) fn names(model: &str, expanded: ExpandedCpu) -> Vec<String> {
    let is_plain = |name: &String| {
        name.len() <= MAX_NAME
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    let enabled = expanded
        .model
        .props
        .into_iter()
        .filter(|(_, value)| *value == true);
    let mut names: Vec<String> = enabled
        .map(|(name, _)| name)
        .filter(is_plain)
        .take(MAX_FEATURES)
        .collect();

    names.push(format!("vendor={}", cpu::vendor()));
    if ["host", "max"].contains(&base_name(model)) {
        // A wider processor offers every narrower width, too.
        names.extend(
            (FEWEST_ADDRESS_BITS..=cpu::address_bits()).map(|bits| format!("address-bits={bits}")),
        );

        // Each model of processor has other performance counters.
        if !model.split(',').any(|word| word == "pmu=off") {
            names.push(format!("pmu={:x}", cpu::model()));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn names_of(model: &str) -> Vec<String> {
        let props = json!({"avx2": true, "rdseed": false, "family": 6, "vendor=Other": true, "a,+vmx": true});
        names(
            model,
            serde_json::from_value(json!({"model": {"props": props}})).unwrap(),
        )
    }

    #[test]
    fn only_the_hosts_own_model_depends_on_its_addresses_and_counters() {
        let vendor = format!("vendor={}", cpu::vendor());
        assert_eq!(names_of("EPYC-v2,check=off"), ["avx2", &vendor]);

        let has = |model, prefix| names_of(model).iter().any(|name| name.starts_with(prefix));
        assert!(has("host", "pmu=") && has("host", "address-bits=36"));
        assert!(!has("host,pmu=off", "pmu=") && has("host,pmu=off", "address-bits=36"));
    }
}
