//! Random faults, large clusters and the directed scenarios. They take minutes, so CI runs them and the default set does not.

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

#[test]
fn the_same_seed_gives_the_same_trace() -> anyhow::Result<()> {
    let arguments = ["--span=3s", "--trace"];
    let trace = simulate(1, &arguments)?;
    assert!(trace.contains("FAULT") && trace.contains("has succeeded"));

    // Logging changes nothing.
    let again = simulate(1, &[&arguments[..], &["--log=agent_common=info"]].concat())?;
    let events = again
        .lines()
        .filter(|line| !line.contains(" agent_common::"));
    let mut lines = trace.lines().zip(events);
    assert_eq!(lines.find(|(first, second)| first != second), None);

    let brief = ["--contract", "--trace"];
    let (one, other) = (simulate(1, &brief)?, simulate(2, &brief)?);
    assert!(one.lines().take(50).ne(other.lines().take(50)));
    Ok(())
}

/// With this many nodes, each fork names only some of them as candidates.
#[test]
fn a_burst_of_creations_is_measured() -> anyhow::Result<()> {
    let printed = simulate(1, &["--nodes=14", "--burst=30"])?;
    assert!(printed.contains("creations for each second"), "{printed}");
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
