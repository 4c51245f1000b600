//! Random faults and the directed scenarios. They take minutes, so CI runs them and the default set does not.

use crate::simulate;

#[test]
fn answers_are_right_despite_faults() -> anyhow::Result<()> {
    let mut unreached: Vec<Vec<String>> = Vec::new();
    for seed in 3..=5 {
        let printed = simulate(seed, &["--span=15s"])?;
        let (_, marks) = printed.rsplit_once("unreached: ").unwrap();
        unreached.push(serde_json::from_str(marks)?);
    }

    // What one short run reaches is a matter of chance. Together, they must carry out each kind of check.
    let is_never_reached = |mark| unreached.iter().all(|marks| marks.contains(mark));
    assert!(!unreached[0].iter().any(is_never_reached), "{unreached:?}");
    Ok(())
}

/// Declares a test for each directed scenario. A scenario fails by itself unless it reaches its marks.
macro_rules! scenarios {
    ($($name:ident),*) => {
        $(#[test]
        fn $name() -> anyhow::Result<()> {
            crate::simulate(1, &["--scenario", &stringify!($name).replace('_', "-")]).map(drop)
        })*

        #[test]
        fn every_scenario_has_a_test() {
            let names = [$(stringify!($name)),*].join(", ").replace('_', "-");
            let refusal = crate::simulate(1, &["--scenario=unknown"]).unwrap_err().to_string();
            assert!(refusal.contains(&format!("[possible values: {names}]")), "{refusal}");
        }
    };
}

mod directed {
    scenarios!(
        crashes,
        deletions,
        departure,
        early_copy,
        every_state,
        failover,
        forced_removal,
        host_shutdowns,
        lifetimes,
        maintenance,
        missed_deadline,
        one_way_links,
        reassignment,
        restore,
        second_copies,
        space
    );
}
