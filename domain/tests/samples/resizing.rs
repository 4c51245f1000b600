//! Samples of the records that use the features `kept-sizes` and `resizing-forks`.

use domain::*;

pub fn proposals() -> Vec<(String, Proposal)> {
    let report = ReportSize {
        vm: VmId(0x41),
        generation: 7,
        kept_bytes: 1 << 30,
    };
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command: report.into(),
    };
    vec![("kept-sizes-report".to_owned(), proposal)]
}

/// Enables the features in `state`, and gives their fields values.
pub fn added_to(mut state: State) -> State {
    state
        .features
        .extend(["kept-sizes", "resizing-forks"].map(str::to_owned));

    let vm = state.vms.values().next().unwrap().id;
    state.vms.change(&vm, |vm| {
        vm.kept_size.memory_bytes = 64 << 30;
        vm.is_resizing_fork = true;
    });
    state
}
