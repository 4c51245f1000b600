//! `fpagent bench`: measures forks on one node. Uses only the public API, so it also measures older agents.

mod guest;
mod sample;
mod work;

use std::time::Duration;

use client::{
    ask, change,
    failure::Failure,
    map::{CALL_TIMEOUT, lease::Lease},
    progress::Progress,
    reach::Reach,
};
use futures::try_join;
use proto::v1::{GetNodeRequest, ListImagesRequest};
use tokio::time::sleep;
use units::show_size;

use self::{guest::Writer, work::Parent};
use crate::{
    args::bench::{BenchArgs, Workload},
    context::Context,
    output::printable,
    signals::interruptible,
    views::bench::{BenchView, Case},
};

/// The image of the quickstart.
const DEFAULT_IMAGE: &str = "tiny";
/// The cluster deletes the VMs this long after the command was killed.
const LEASE: Duration = Duration::from_secs(45);
/// Time before each request, in which the node finishes the work of the previous one.
const REST: Duration = Duration::from_millis(500);

pub(crate) async fn run(context: &Context, args: BenchArgs) -> Result<(), Failure> {
    let fill = fill(&args)?;
    let image = choose_image(&context.reach()?, args.image.as_deref()).await?;
    let reach = context.reach_for(context.global.timeout.unwrap_or(CALL_TIMEOUT))?;

    let mut view = BenchView {
        image,
        memory_bytes: args.memory,
        ..BenchView::default()
    };
    view.host.node = args.node.clone().unwrap_or_default();
    let measured = measure_guests(&reach, &args, fill, &mut view).await;

    // A node without room for the many forks still has results for single ones.
    if !view.items.is_empty() {
        print(context, &view)?;
    }
    measured
}

/// Returns the number of bytes that the busy guest fills.
fn fill(args: &BenchArgs) -> Result<u64, Failure> {
    let fill = args.fill.unwrap_or(args.memory / 4);
    let limit = args.memory / 4 * 3;
    if fill > limit {
        return Err(Failure::usage(
            format!(
                "--fill can be at most {}, three quarters of the guest's memory",
                show_size(limit)
            ),
            "raise --memory",
        ));
    }
    Ok(fill)
}

async fn choose_image(reach: &Reach, requested: Option<&str>) -> Result<String, Failure> {
    // Also with --image, so that an unreachable agent is reported within the usual time limit.
    let images = ask!(reach, images.list_images, ListImagesRequest::default())?.images;

    match (requested, &images[..]) {
        (Some(name), _) => Ok(name.to_owned()),
        (None, []) => Err(Failure::refused(
            "there is no image to boot",
            "import one with `fpagent image import`",
        )),
        (None, [only]) => Ok(only.name.clone()),
        (None, _) if images.iter().any(|image| image.name == DEFAULT_IMAGE) => {
            Ok(DEFAULT_IMAGE.to_owned())
        }
        (None, _) => Err(Failure::usage(
            "there are several images",
            "choose one of `fpagent image ls` with --image",
        )),
    }
}

/// Measures one guest after the other. The VMs of each are deleted with its lease.
async fn measure_guests(
    reach: &Reach,
    args: &BenchArgs,
    fill: u64,
    view: &mut BenchView,
) -> Result<(), Failure> {
    let workloads = args
        .guest
        .map_or(vec![Workload::Idle, Workload::Busy], |only| vec![only]);
    let mut parts: Vec<Part> = workloads.iter().copied().map(Part::Forks).collect();
    if workloads.contains(&Workload::Busy) && !args.sustain.is_zero() {
        parts.push(Part::Work);
    }

    for part in parts {
        let lease = Lease::take(reach, LEASE).await?;
        let progress = Progress::spinner("");
        let mut bench = Bench {
            reach,
            lease: &lease,
            args,
            workload: match part {
                Part::Forks(workload) => workload,
                Part::Work => Workload::Busy,
            },
            progress,
            view,
        };

        let measured = tokio::select! {
            measured = interruptible(bench.run(part, fill)) => measured,
            lost = lease.keep() => Err(lost),
        };

        bench.announce("deleting the VMs");
        measured.and(interruptible(lease.end()).await)?;
    }
    Ok(())
}

/// What is measured with one guest.
#[derive(Debug, Clone, Copy)]
enum Part {
    /// Single forks, and many at once.
    Forks(Workload),
    /// The speed of a fork, and the sustained rate of forks.
    Work,
}

/// The measurement of one guest.
struct Bench<'a> {
    reach: &'a Reach,
    lease: &'a Lease<'a>,
    args: &'a BenchArgs,
    workload: Workload,
    progress: Progress,
    view: &'a mut BenchView,
}

impl Bench<'_> {
    async fn run(&mut self, part: Part, fill: u64) -> Result<(), Failure> {
        let vm = self.boot().await?;
        let node = self.view.host.node.clone();
        let parent = Parent {
            reach: self.reach,
            lease: self.lease,
            vm: &vm,
            node: &node,
        };

        match part {
            Part::Forks(Workload::Idle) => self.single_forks(&parent).await?,
            Part::Forks(Workload::Busy) => self.single_forks_while_writing(&parent, fill).await?,
            Part::Work => return self.work(&parent, fill).await,
        }
        self.burst(&parent).await
    }

    async fn work(&mut self, parent: &Parent<'_>, fill: u64) -> Result<(), Failure> {
        self.announce("filling the memory of a fork and of its parent");
        let (speed, writer) = parent.compare_speed(fill).await?;
        self.view.speed = Some(speed);

        self.announce("forking without a pause");
        let snapshot = parent.snapshot().await?;
        let sustained = parent.sustain(&snapshot, &writer, self.view.host.cpus, self.args.sustain);
        self.view.sustained = Some(sustained.await?);
        Ok(())
    }

    /// Returns the id of a new VM that has answered a command. Later guests boot on the node of the first.
    async fn boot(&mut self) -> Result<String, Failure> {
        self.announce("booting");
        let vm = change!(
            self.reach,
            vms.create_vm,
            CreateVmRequest {
                name: format!("fpbench-{}", self.lease.id()).to_lowercase(),
                image: self.view.image.clone(),
                node: self.view.host.node.clone(),
                memory_bytes: self.args.memory,
                keep: Some(self.lease.keeps()),
                wait: true,
            }
        )?;
        guest::run(self.reach, &vm.id, &["true"]).await?;

        let request = GetNodeRequest { node: vm.node };
        self.view.host = ask!(self.reach, nodes.get_node, request.clone())?.into();
        Ok(vm.id)
    }

    async fn single_forks_while_writing(
        &mut self,
        parent: &Parent<'_>,
        fill: u64,
    ) -> Result<(), Failure> {
        self.announce("filling its memory");
        let writer = Writer::fill(self.reach, parent.vm, fill).await?;

        let forks = async {
            self.single_forks(parent).await?;
            writer.stop().await
        };
        let (busy, ()) = try_join!(writer.overwrite(), forks)?;

        self.view.busy = Some(busy);
        Ok(())
    }

    async fn single_forks(&mut self, parent: &Parent<'_>) -> Result<(), Failure> {
        self.repeat(Case::First, parent, parent.vm, 1).await?;
        if self.args.rounds == 0 {
            return Ok(());
        }
        self.repeat(Case::Next, parent, parent.vm, self.args.rounds)
            .await?;

        let snapshot = format!("@{}", parent.snapshot().await?);
        self.repeat(Case::Snapshot, parent, &snapshot, self.args.rounds)
            .await
    }

    /// Makes one fork in each round, and deletes it.
    async fn repeat(
        &mut self,
        case: Case,
        parent: &Parent<'_>,
        source: &str,
        rounds: u32,
    ) -> Result<(), Failure> {
        self.announce(&format!("fork: {}", case.title(1)));

        let mut samples = Vec::new();
        for _ in 0..rounds {
            sleep(REST).await;
            let sample = parent.forks(source, 1).await?;
            sample.delete_forks(self.reach).await?;
            samples.push(sample);
        }

        self.view
            .items
            .push(sample::summarize(self.workload, case, 1, &samples));
        Ok(())
    }

    async fn burst(&mut self, parent: &Parent<'_>) -> Result<(), Failure> {
        let forks = self.args.forks;
        if forks == 0 {
            return Ok(());
        }

        self.announce(&format!("fork: {}", Case::Burst.title(forks)));
        sleep(REST).await;
        let sample = parent
            .forks(parent.vm, forks)
            .await
            .map_err(|failure| failure.and("try fewer --forks"))?;

        self.view.items.push(sample::summarize(
            self.workload,
            Case::Burst,
            forks,
            &[sample],
        ));
        Ok(())
    }

    fn announce(&self, step: &str) {
        self.progress
            .say(format!("{} guest, {step}", self.workload.name()));
    }
}

fn print(context: &Context, view: &BenchView) -> Result<(), Failure> {
    if !context.for_people() {
        return context.data(view);
    }

    context.lines(&view.lines())?;
    context.say("")?;
    context.list(&view.items)?;

    context.say(
        "\nRepeated forks show the median (and the maximum). Of many at once, the last counts.",
    )?;
    if let Some(case) = view.items.iter().find(|case| !case.note.is_empty()) {
        context.say(format_args!(
            "A pause was longer than usual: {}",
            printable(&case.note)
        ))?;
    }
    Ok(())
}
