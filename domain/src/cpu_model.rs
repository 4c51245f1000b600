//! Takes nested virtualization and performance counters (the PMU) out of QEMU's CPU models. Pure.
//!
//! A snapshot stores the complete model, so every release loads it with the processor that it was captured with.

use crate::compatible::PORTABLE_CPU;

/// QEMU's properties for nested virtualization on Intel and AMD, for the PMU, and for AMD's further counters, which
/// `pmu=off` leaves visible. QEMU 8.2 has all of them. `apply` depends on this list: a change needs a feature.
const HIDDEN: [&str; 4] = ["vmx", "svm", "pmu", "perfctr-core"];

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
