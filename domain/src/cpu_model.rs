//! Takes nested virtualization and performance counters (the PMU) out of QEMU's CPU models, and defines the portable
//! ones. Pure.
//!
//! A snapshot stores the complete model, so every release loads it with the processor that it was captured with.

use crate::{CpuFeatures, compatible::PORTABLE_CPU};

/// QEMU's properties for nested virtualization on Intel and AMD, for the PMU, and for AMD's further counters, which
/// `pmu=off` leaves visible. QEMU 8.2 has all of them. `apply` depends on this list: a change needs a feature.
const HIDDEN: [&str; 4] = ["vmx", "svm", "pmu", "perfctr-core"];

/// Broadwell without TSX has PCID, SMEP, SMAP, fast string instructions and IBRS. The words add the other mitigations,
/// and tell the guest which flaws Cascade Lake and later no longer have.
const PORTABLE_INTEL: &str = "Broadwell-v4,check=off,+pdpe1gb,+stibp,+ssbd,+md-clear,+arch-capabilities,+rdctl-no,\
+ibrs-all,+skip-l1dfl-vmentry,+mds-no,+pschange-mc-no";
/// The first EPYC with IBPB, and the controls for speculative stores.
const PORTABLE_AMD: &str = "EPYC-v2,check=off,+virt-ssbd,+amd-ssbd";

/// Returns the model `portable` for a host with KVM. A host leaves out what it lacks of that model.
pub fn portable(offered: &CpuFeatures) -> String {
    if offered.contains("vendor=GenuineIntel") {
        restricted(PORTABLE_INTEL)
    } else if offered.contains("vendor=AuthenticAMD") {
        restricted(PORTABLE_AMD)
    } else {
        PORTABLE_CPU.to_owned()
    }
}

/// Returns at least those of a host's features that a guest with a [`restricted`] model has there.
pub(crate) fn restricted_features(offered: &CpuFeatures) -> CpuFeatures {
    let is_hidden = |name: &str| HIDDEN.iter().any(|property| name.starts_with(property));
    offered.names().filter(|name| !is_hidden(name)).collect()
}

/// Returns `model` without nested virtualization and a PMU, whatever its own words say.
pub fn restricted(model: &str) -> String {
    // It has neither, and other processors load its snapshots only under this exact text.
    if model == PORTABLE_CPU {
        return model.to_owned();
    }

    // QEMU lets `+vmx` win over a later `vmx=off`, so the model's own words must go.
    let mut words: Vec<String> = model
        .split(',')
        .filter(|word| !is_hidden(word))
        .map(str::to_owned)
        .collect();
    words.extend(HIDDEN.map(|property| format!("{property}=off")));
    words.join(",")
}

/// True if `model` certainly has neither nested virtualization nor a PMU.
pub fn is_restricted(model: &str) -> bool {
    restricted(model) == model
}

/// True if a word such as `+vmx`, `svm` or `pmu=on` is about a hidden property.
fn is_hidden(word: &str) -> bool {
    let setting = word.trim_start_matches(['+', '-']);
    let property = setting.split_once('=').map_or(setting, |(name, _)| name);
    HIDDEN.contains(&property.replace('_', "-").as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFF: &str = "vmx=off,svm=off,pmu=off,perfctr-core=off";

    #[test]
    fn no_spelling_keeps_a_hidden_property() {
        for words in ["+vmx", "svm", "svm=on,+pmu", "pmu=yes", "perfctr_core=on"] {
            let model = format!("host,{words},+avx");
            assert_eq!(restricted(&model), format!("host,+avx,{OFF}"));
            assert!(!is_restricted(&model));
        }
    }

    #[test]
    fn only_a_model_that_ends_all_doubt_is_restricted() {
        assert!(is_restricted(&restricted("max,la57=off")));
        assert!(is_restricted(PORTABLE_CPU));

        for model in [
            "host".to_owned(),
            "host,vmx=off".to_owned(),
            format!("host,+vmx,{OFF}"),
            format!("host,{OFF},svm=on"),
            format!("{PORTABLE_CPU},+svm"),
        ] {
            assert!(!is_restricted(&model), "{model}");
        }
    }
}
