//! Forks a group: all members are captured at the same instant. The members of each copy start together, or none of
//! them does.
//!
//! Each member has its own operation in the state, which is carried out like a single one ([`Run`]), except where
//! members wait for each other. All captures are reported in one log entry, and so are the results of all children. So
//! after an agent has died, the next one finds either all members captured or none, and either all operations open or
//! none.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::{join_all, try_join_all};
use qemu::{
    failpoint,
    machine::capture::{Afterwards, Ticket, together},
};
use raft::state::{
    ChildResult, Content, GroupCaptured, Operation, OperationState, ReportGroup, Snapshot, State,
    VmId,
};
use tokio::time::Instant;

use super::{
    Source, prepare,
    run::{Run, expect_requests},
};
use crate::{
    host::admission::Need,
    vms::{
        VmHandle,
        command::Then,
        fork::{
            children::{Became, Loaded, became, destroy, failed, go_on, measure},
            errors::OperationError,
        },
        guest::becoming::One,
        hypervisor::Hypervisor,
        network,
    },
};

/// The operation of one member.
struct Part {
    operation: Arc<Operation>,
    snapshot: Arc<Snapshot>,
    /// Numbers of the children whose result is not known yet.
    numbers: Vec<u32>,
}

impl Part {
    fn of(state: &State, run: &Run) -> Result<Self, OperationError> {
        let operation = state.operations.get(&run.operation);
        let operation = operation.ok_or("the operation of a member no longer exists")?;
        let snapshot = state.snapshots.get(&operation.snapshot);
        let snapshot = snapshot.ok_or("the snapshot of a member does not exist")?;
        Ok(Self {
            operation: Arc::clone(operation),
            snapshot: Arc::clone(snapshot),
            numbers: run.numbers(state, operation),
        })
    }

    /// The member's name at the time of the capture.
    fn name(&self) -> &str {
        &self.snapshot.vm.name
    }
}

/// Carries out the operations of all members.
pub(super) async fn carry_out(
    hypervisor: &Arc<Hypervisor>,
    runs: &mut [Run],
) -> Result<(), OperationError> {
    let state = hypervisor.cluster.state();
    let parts = runs.iter().map(|run| Part::of(&state, run));
    let parts: Vec<Part> = parts.collect::<Result<_, _>>()?;
    if parts
        .iter()
        .any(|part| part.operation.state != OperationState::Open)
    {
        return Ok(());
    }
    failpoint::reached("group.begun");
    let needs = runs.iter().zip(&parts);
    let needs = needs.map(|(run, part)| run.need(&part.operation, &part.numbers));
    hypervisor
        .host
        .admit(needs.fold(Need::default(), |all, one| Need {
            memory: all.memory + one.memory,
            disk: all.disk + one.disk,
        }))?;
    let known: Option<Vec<Content>> = parts
        .iter()
        .map(|part| part.snapshot.content.clone())
        .collect();
    let mut told = None;
    let contents = match known {
        Some(contents) => {
            for ((run, part), content) in runs.iter().zip(&parts).zip(&contents) {
                // The files are then kept by the children that use them.
                let _kept = run.obtain(&part.snapshot, content).await?;
            }
            contents
        }
        None => {
            let contents = capture(hypervisor, &state, runs, &parts).await?;
            failpoint::reached("group.captured");
            let ids = parts.iter().map(|part| part.operation.id);
            let captured = ids.zip(contents.iter().cloned()).collect();
            let context = Arc::clone(hypervisor);
            // The report is sent while the children are being loaded.
            told = Some(hypervisor.tasks.spawn(async move {
                let told = context
                    .cluster
                    .report(GroupCaptured { captured }.into())
                    .await;
                failpoint::reached("group.told");
                told
            }));
            contents
        }
    };
    let copies = load(&state, runs, &parts, &contents).await?;
    failpoint::reached("group.loaded");
    if let Some(told) = told
        && let Some(Err(rejection)) = told.await?
    {
        // The operation has already ended.
        return Err(rejection.into());
    }
    runs.iter().try_for_each(Run::check_cancelled)?;
    let run = &*runs;
    let going_on = copies.into_iter().map(|(number, copy)| {
        let agents: Vec<bool> = contents.iter().map(|content| content.agent).collect();
        let (state, parts) = (&state, &parts);
        async move {
            (
                number,
                copy.go_on(hypervisor, state, run, parts, &agents).await,
            )
        }
    });
    let mut results: Vec<Vec<(u32, ChildResult)>> = parts.iter().map(|_| Vec::new()).collect();
    for (number, of_copy) in join_all(going_on).await {
        for (part, result) in of_copy {
            results[part].push((number, result));
        }
    }
    failpoint::reached("group.runs");
    expect_requests(hypervisor);
    for results in &results {
        measure(results);
    }
    let ids = parts.iter().map(|part| part.operation.id);
    let results = ids.zip(results).collect();
    hypervisor
        .cluster
        .report(ReportGroup { results }.into())
        .await;
    failpoint::reached("group.children-told");
    Ok(())
}

/// Captures all members at the same instant.
async fn capture(
    hypervisor: &Arc<Hypervisor>,
    state: &Arc<State>,
    runs: &mut [Run],
    parts: &[Part],
) -> Result<Vec<Content>, OperationError> {
    // The children's processes start in the meantime.
    let ahead = runs.iter().zip(parts).map(|(run, part)| async {
        let vm = part.operation.vm.ok_or("it has no VM to capture")?;
        prepare(
            hypervisor,
            state,
            run.operation,
            Source::Vm(vm),
            part.numbers.clone(),
            part.operation.mode,
        )
        .await
    });
    let ahead = join_all(ahead).await;
    for (run, prepared) in runs.iter_mut().zip(ahead) {
        match prepared {
            Ok(prepared) => run.prepared = prepared,
            // The capture will meet and report the same problem.
            Err(error) => tracing::debug!(error = error.reason(), "cannot prepare a capture"),
        }
    }
    let tickets: Vec<Ticket> = together(parts.len());
    let captures = runs.iter_mut().zip(parts).zip(tickets);
    let captures = captures.map(|((run, part), ticket)| async move {
        run.capture(state, &part.operation, Afterwards::GoOn, Some(ticket))
            .await
            .map_err(|problem| (part.name(), problem))
    });
    let mut contents = Vec::new();
    let mut problems = Vec::new();
    for captured in join_all(captures).await {
        match captured {
            Ok(content) => contents.push(content),
            Err(problem) => problems.push(problem),
        }
    }
    // Prefer the error of the member that failed first over errors that only follow from it.
    problems.sort_by_key(|(_, problem)| problem.is_by_another());
    match problems.into_iter().next() {
        None => Ok(contents),
        Some((_, problem)) if problem.is_disk_full() => Err(problem),
        Some((name, problem)) => Err(OperationError::Member {
            name: name.to_owned(),
            source: Box::new(problem),
        }),
    }
}

/// The members of one copy, each with the index of its operation.
#[derive(Default)]
struct Copy {
    loaded: Vec<(usize, Loaded)>,
    failed: Vec<(usize, ChildResult)>,
}

/// Loads the children of all members, and groups them by copy.
async fn load(
    state: &Arc<State>,
    runs: &mut [Run],
    parts: &[Part],
    contents: &[Content],
) -> Result<BTreeMap<u32, Copy>, OperationError> {
    let loading = runs.iter_mut().zip(parts).zip(contents);
    let loading = loading.map(|((run, part), content)| {
        let Part {
            operation,
            snapshot,
            numbers,
        } = part;
        run.load(state, operation, snapshot, content, numbers.clone())
    });
    let mut copies: BTreeMap<u32, Copy> = BTreeMap::new();
    for (part, (loaded, failed)) in try_join_all(loading).await?.into_iter().enumerate() {
        for one in loaded {
            copies.entry(one.0).or_default().loaded.push((part, one));
        }
        for (number, result) in failed {
            copies
                .entry(number)
                .or_default()
                .failed
                .push((part, result));
        }
    }
    Ok(copies)
}

impl Copy {
    /// Starts all members of the copy, or none. Returns the result of each.
    async fn go_on(
        self,
        hypervisor: &Arc<Hypervisor>,
        state: &Arc<State>,
        runs: &[Run],
        parts: &[Part],
        agents: &[bool],
    ) -> Vec<(usize, ChildResult)> {
        let mut results = self.failed;
        if let Some((part, result)) = results.first() {
            let problem = why(&parts[*part], &result.error);
            results.extend(give_up(self.loaded, &problem).await);
            return results;
        }
        let plugging = self.loaded.iter().map(|(part, (_, id, _, handle))| async {
            let plugged = plug(hypervisor, state, *id, handle).await;
            plugged.map_err(|problem| why(&parts[*part], &problem.reason()))
        });
        if let Err(problem) = try_join_all(plugging).await {
            return give_up(self.loaded, &problem).await;
        }
        failpoint::reached("group.plugged");
        // Count all guests before the first one starts.
        let going_on = self.loaded.iter().map(|(_, (_, id, paused, handle))| {
            let one = hypervisor.vms.becoming().one();
            async move {
                let went_on = go_on(hypervisor, handle, *id, 1, Then::unless_paused(*paused)).await;
                (one, went_on)
            }
        });
        // Wait for all members, because it must be known which ones run.
        let went_on: Vec<(One, Result<Instant, OperationError>)> = join_all(going_on).await;
        let mut members = self.loaded.iter().zip(&went_on);
        let problem = members.find_map(|((part, _), (_, went_on))| {
            let problem = went_on.as_ref().err()?;
            Some(why(&parts[*part], &problem.reason()))
        });
        if let Some(problem) = problem {
            return give_up(self.loaded, &problem).await;
        }
        let becoming = self.loaded.into_iter().zip(went_on);
        let becoming = becoming.map(|((part, (_, id, paused, handle)), (one, at))| async move {
            let became = match state.vms.get(&id) {
                Some(child) if agents[part] && !paused => {
                    hypervisor.introduce(state, child, 1);
                    became(&handle, id, 1, one).await
                }
                _ => Became::default(),
            };
            // Errors were handled above.
            let at = at.unwrap_or_else(|_| Instant::now());
            (part, runs[part].went_on(at, became))
        });
        join_all(becoming).await
    }
}

/// Connects a child to its copy's network.
async fn plug(
    hypervisor: &Hypervisor,
    state: &State,
    id: VmId,
    handle: &VmHandle,
) -> Result<(), OperationError> {
    let child = state.vms.get(&id);
    let group = child.and_then(|child| child.group.as_ref());
    let group = group.ok_or("it was deleted while it was being made")?;
    network::plug(hypervisor, id, handle, group).await
}

/// Destroys the members of a failed copy, and returns their results.
async fn give_up(loaded: Vec<(usize, Loaded)>, problem: &str) -> Vec<(usize, ChildResult)> {
    let ending = loaded
        .into_iter()
        .map(|(part, (_, _, _, handle))| async move {
            destroy(&handle).await;
            (part, failed(problem.to_owned()))
        });
    join_all(ending).await
}

/// Describes why a copy failed, with the name of the member.
fn why(part: &Part, problem: &str) -> String {
    format!("the copy of member {}: {problem}", part.name())
}
