//! `fpagent vm`: creates, shows, changes and deletes VMs.

use std::time::Duration;

use container::image::Location;
use guest::channel::message::VOLUMES_STEP;
use proto::v1::{
    Accelerator, CreateVmRequest, DeleteVmRequest, Firmware, GetImageRequest, GetVmRequest,
    MoveVmRequest, OnHostLoss, PowerAction, ProtectVmRequest, Reason, ResetVmRequest,
    ResizeVmRequest, SetVmPowerRequest, SuspendVmRequest, VmState, WaitFor, WaitVmRequest,
};
use serde::Serialize;

use super::{boot_progress, image, removal::remove_all};

use crate::{
    args::{
        Change,
        resources::ResizeArgs,
        screen,
        vm::{CreateArgs, Every, PowerArgs, VmCommand},
    },
    context::Context,
    first_boot,
    output::printable,
    signals::interruptible,
    views::{resources::rates_text, vm::VmView},
};
use client::{ask, change, failure::Failure, progress::Progress, reach::Reach};

/// How long a start waits for the guest's report about its mounts.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(context: &Context, command: VmCommand) -> Result<(), Failure> {
    match command {
        // An import has temporary files.
        VmCommand::Create(args) if Location::parse(&args.image).is_some() => {
            interruptible(create(context, *args)).await
        }
        VmCommand::Create(args) => create(context, *args).await,
        VmCommand::Ls => list(context).await,
        VmCommand::Show { vm } => {
            let request = GetVmRequest { vm };
            let reach = context.reach()?;
            let shown = ask!(reach, vms.get_vm, request.clone())?;
            context.show(&VmView::from(shown))
        }
        VmCommand::Expose(args) => super::gateway::expose(context, args).await,
        VmCommand::Sleep(args) => super::gateway::sleep(context, args).await,
        VmCommand::Egress(args) => super::egress::policy(context, args).await,
        VmCommand::Connections(args) => super::egress::connections(context, args).await,
        VmCommand::Wait(args) => super::wait::run(context, args).await,

        VmCommand::Start(args) => power(context, args, PowerAction::Start, "starting").await,
        VmCommand::Stop { power: args, force } => {
            let action = if force {
                PowerAction::ForceStop
            } else {
                PowerAction::Stop
            };
            power(context, args, action, "stopping").await
        }
        VmCommand::Pause(args) => power(context, args, PowerAction::Pause, "pausing").await,
        VmCommand::Resume {
            power: args,
            queue,
            boot_disk,
        } => {
            let request = SetVmPowerRequest {
                queue_ms: queue.millis(),
                boot_disk,
                ..power_request(args, PowerAction::Resume)
            };
            set_power(context, request, "resuming").await
        }
        VmCommand::Restart(args) => power(context, args, PowerAction::Restart, "restarting").await,

        VmCommand::Reset {
            vm,
            to,
            paused,
            boot_disk,
            change,
        } => {
            let request = ResetVmRequest {
                vm,
                snapshot: to,
                paused,
                boot_disk,
                request_id: change.id(),
            };
            reset(context, request).await
        }
        VmCommand::Resize(args) => resize(context, args).await,
        VmCommand::Suspend { vm, change } => suspend(context, vm, &change).await,
        VmCommand::Move { vm, node, change } => {
            let request = MoveVmRequest {
                vm,
                node,
                request_id: change.id(),
            };
            move_to(context, request).await
        }
        VmCommand::Protect {
            vm,
            snapshot_every,
            kept,
            ha,
            change,
        } => {
            let request = ProtectVmRequest {
                vm,
                stop_snapshots: matches!(snapshot_every, Some(Every::Off)),
                snapshots: kept.schedule(snapshot_every),
                on_host_loss: ha.map_or(OnHostLoss::Unspecified, OnHostLoss::from).into(),
                request_id: change.id(),
            };
            let reach = context.reach()?;
            let protected = change!(reach, vms.protect_vm, request)?;
            context.one(VmView::from(protected))
        }
        VmCommand::Rm { vms, force, change } => remove(context, vms, force, &change).await,
    }
}

/// Lists all VMs. Without a quorum, lists those of the answering node, and fails.
async fn list(context: &Context) -> Result<(), Failure> {
    let reach = context.reach()?;
    let listed = reach.call(async |attempt| attempt.list_vms::<VmView>().await);
    match listed.await {
        Ok(all) => context.list(&all),
        Err(failure) if failure.reason == Reason::NoQuorum => {
            let local = reach.call(async |attempt| attempt.list_local_vms::<VmView>().await);
            context.list(&local.await?)?;
            Err(failure.and("only this node's VMs are listed, as the node knows them"))
        }
        Err(failure) => Err(failure),
    }
}

async fn suspend(context: &Context, vm: String, change: &Change) -> Result<(), Failure> {
    let _progress = Progress::spinner(format!("suspending {vm}"));
    let request = SuspendVmRequest {
        vm,
        boots_on_resume: false,
        request_id: change.id(),
    };
    let reach = context.reach()?;
    let suspended = change!(reach, vms.suspend_vm, request)?;
    context.one(VmView::from(suspended))
}

async fn resize(context: &Context, args: ResizeArgs) -> Result<(), Failure> {
    let request = ResizeVmRequest::from(args);
    let progress = Progress::spinner(format!("resizing {}", request.vm));
    let reach = context.reach()?;
    let resized = change!(reach, vms.resize_vm, request)?;
    drop(progress);

    let vm = resized.vm.unwrap_or_default();
    let rates = vm.rates.unwrap_or_default();
    context.one(VmView::from(vm))?;

    // The table has no column for the limits, and the owner's quota may be stricter than the request.
    if request.rates.is_some() && context.for_people() {
        context.say(format_args!(
            "rate limits in effect: {}",
            rates_text(&rates)
        ))?;
    }

    match resized.file_system_problem.as_str() {
        "" => Ok(()),
        problem => Err(Failure::refused(
            format!("the disk has grown, but not its root file system: {problem}"),
            "fix this and repeat the command, or grow the file system in the guest yourself",
        )),
    }
}

async fn create(context: &Context, mut args: CreateArgs) -> Result<(), Failure> {
    if args.snapshot_every == Some(Every::Off) && OnHostLoss::from(args.ha) == OnHostLoss::Restore {
        return Err(Failure::refused(
            "--ha restore brings a schedule of snapshots",
            "leave out `--snapshot-every off`; `fpagent vm protect` can stop the schedule later",
        ));
    }

    let first_boot = first_boot::read(&args.first_boot)?;
    if args.cdrom.is_some() {
        args.screen.get_or_insert(screen::DEFAULT_SIZE);
    }
    args.image = image::for_vm(context, &args).await?;

    let text = format!("creating {}", args.name);
    let progress = Progress::spinner(text.clone());
    let request = args.request(first_boot);
    let shows_console = request.wait && !progress.is_hidden();
    let created = tokio::select! {
        created = send_create(context, &request) => created?,
        never = boot_progress::show(context, &request.name, &text, &progress), if shows_console => match never {},
    };
    drop(progress);
    if created.emulated == Some(true) && request.accelerator() != Accelerator::Tcg {
        eprintln!(
            "note: {} has no KVM, so {} runs in software emulation, which is slow and no security boundary",
            created.node, created.name
        );
    }

    let mut failed = created.failed_steps.iter();
    let failure = failed
        .find(|step| step.starts_with("cloud-init"))
        .map(|step| {
            let problem = format!("{} runs, but its setup has failed: {step}", created.name);
            Failure::refused(problem, "`fpagent logs` shows the guest's output")
        });
    let mounted = if request.wait {
        check_start(context, &created).await
    } else {
        Ok(())
    };
    context.one(created)?;
    failure.map_or(mounted, Err)
}

/// Prints what has gone wrong in the start of a VM. Fails if the guest has not mounted its volumes, because its programs would
/// write to its own disk.
async fn check_start(context: &Context, vm: &VmView) -> Result<(), Failure> {
    let warn = |warning: &str| eprintln!("warning: {}: {}", vm.name, printable(warning));
    vm.warnings.iter().for_each(|warning| warn(warning));
    if vm.volumes.is_empty() && vm.layers.is_empty() || vm.state != VmState::Running.word() {
        vm.failed_steps.iter().for_each(|step| warn(step));
        return Ok(());
    }

    // The state gets the guest's report only after the start.
    let request = WaitVmRequest {
        vm: vm.id.clone(),
        until: WaitFor::Ready.into(),
        port: 0,
    };
    let reach = context.reach_for(context.global.timeout().min(REPORT_TIMEOUT))?;
    let ready = match ask!(reach, vms.wait_vm, request.clone()) {
        Ok(ready) => ready,
        Err(failure) => {
            warn(&format!(
                "cannot tell whether its volumes and layers are mounted: {}",
                failure.message()
            ));
            return Ok(());
        }
    };
    ready
        .warnings
        .iter()
        .filter(|warning| !vm.warnings.contains(warning))
        .for_each(|warning| warn(warning));

    let mut outcome = Ok(());
    for step in &ready.failed_steps {
        match step.split_once(": ") {
            Some((VOLUMES_STEP, problem)) => {
                outcome = Err(Failure::refused(
                    format!(
                        "{} runs, but has not mounted its volumes: {problem}",
                        vm.name
                    ),
                    "correct that in the guest, and restart the VM",
                ));
            }
            _ => warn(step),
        }
    }
    outcome
}

async fn send_create(context: &Context, request: &CreateVmRequest) -> Result<VmView, Failure> {
    loop {
        let reach = context.reach_queued(request.queue_ms)?;
        let created = change!(reach, vms.create_vm, request);
        match created {
            // A distribution takes longer than the default time limit, and the boot has a limit of its own. The request
            // has an id, so it is safe to repeat.
            Err(failure)
                if failure.reason == Reason::Pending
                    && context.global.timeout.is_none()
                    && boots_from_disk(&reach, &request.image).await? => {}
            created => return created.map(VmView::from),
        }
    }
}

async fn boots_from_disk(reach: &Reach, image: &str) -> Result<bool, Failure> {
    let request = GetImageRequest {
        image: image.to_owned(),
        layer: false,
    };
    let image = ask!(reach, images.get_image, request.clone())?;
    Ok(image.firmware() != Firmware::Unspecified)
}

/// The result of `vm reset`, for JSON and YAML.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ResetView {
    operation: String,
    running_ms: f64,
    vm: VmView,
}

async fn reset(context: &Context, request: ResetVmRequest) -> Result<(), Failure> {
    let progress = Progress::spinner(format!("resetting {}", request.vm));
    let reach = context.reach()?;
    let answer = change!(reach, vms.reset_vm, request)?;
    drop(progress);

    let view = ResetView {
        operation: answer.operation,
        running_ms: answer.running_ms,
        vm: VmView::from(answer.vm.unwrap_or_default()),
    };
    let vm = &view.vm;
    if context.for_people() {
        let ms = view.running_ms;
        context.say(format_args!(
            "{} is {} with the state of {}, after {ms:.1} ms",
            vm.name, vm.state, request.snapshot
        ))?;
    } else {
        context.data(&view)?;
    }
    check_start(context, vm).await
}

/// The result of `vm move`, for JSON and YAML.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MovedView {
    operation: String,
    pause_ms: f64,
    vm: VmView,
}

async fn move_to(context: &Context, request: MoveVmRequest) -> Result<(), Failure> {
    let progress = Progress::spinner(format!("moving {}", request.vm));
    let reach = context.reach()?;
    let answer = change!(reach, vms.move_vm, request)?;
    drop(progress);

    let view = MovedView {
        operation: answer.operation,
        pause_ms: answer.pause_ms,
        vm: VmView::from(answer.vm.unwrap_or_default()),
    };
    if !context.for_people() {
        return context.data(&view);
    }
    let vm = &view.vm;
    let ms = view.pause_ms;
    if ms > 0.0 {
        context.say(format_args!(
            "{} is {} on {}, and was paused for {ms:.1} ms",
            vm.name, vm.state, vm.node
        ))
    } else {
        context.say(format_args!("{} is {} on {}", vm.name, vm.state, vm.node))
    }
}

async fn power(
    context: &Context,
    args: PowerArgs,
    action: PowerAction,
    doing: &str,
) -> Result<(), Failure> {
    set_power(context, power_request(args, action), doing).await
}

fn power_request(args: PowerArgs, action: PowerAction) -> SetVmPowerRequest {
    SetVmPowerRequest {
        vm: args.vm,
        action: action.into(),
        no_wait: args.no_wait,
        request_id: args.change.id(),
        ..Default::default()
    }
}

async fn set_power(
    context: &Context,
    request: SetVmPowerRequest,
    doing: &str,
) -> Result<(), Failure> {
    let _progress = Progress::spinner(format!("{doing} {}", request.vm));
    let reach = context.reach_queued(request.queue_ms)?;
    let changed = VmView::from(change!(reach, vms.set_vm_power, request)?);

    let mounted = if request.no_wait {
        Ok(())
    } else {
        check_start(context, &changed).await
    };
    context.one(changed)?;
    mounted
}

async fn remove(
    context: &Context,
    vms: Vec<String>,
    force: bool,
    change: &Change,
) -> Result<(), Failure> {
    let reach = context.reach()?;
    remove_all(context, vms, change, async |vm, request_id| {
        let request = DeleteVmRequest {
            vm,
            force,
            request_id,
        };
        change!(reach, vms.delete_vm, request).map(|answer| answer.completed)
    })
    .await
}
