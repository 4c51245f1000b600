//! `fpagent layer`: builds, compares, mounts and deletes application layers.

use std::path::PathBuf;

use builder::{
    machine::{RunningVm, check, tool},
    upload::{self, LocalFile},
    work::{Work, about, refused},
};
use client::{ask, change, failure::Failure, progress::Progress, reach::Reach};
use container::application;
use domain::names;
use guest::container::BUSYBOX;
use proto::v1::{
    ImageFileKind, ImportImageHeader, LayerMount, ReadLayerIndexRequest, SetLayersRequest,
    exec_end::How,
};
use ulid::Ulid;

use super::image::{self, COPIED_WITHIN};
use crate::{
    args::{
        Change,
        layer::{BuildArgs, LayerCommand, stacked},
    },
    context::Context,
    signals::interruptible,
    views::{
        image::ImageView,
        layer::{DifferenceView, LayerView},
    },
};

/// Largest index that is compared, bytes. Enough for five million files.
const MAX_INDEX: usize = 1 << 30;

pub(crate) async fn run(context: &Context, command: LayerCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    let transfer_reach = context.reach_for(COPIED_WITHIN)?;
    match command {
        LayerCommand::Build(args) => {
            context.one(interruptible(build(&transfer_reach, args)).await?)
        }
        LayerCommand::Ls => {
            let all = image::list(&reach, true).await?.into_iter();
            context.list(&all.map(LayerView::from).collect::<Vec<_>>())
        }
        LayerCommand::Show { layer } => {
            context.show(&LayerView::from(image::get(&reach, layer, true).await?))
        }
        LayerCommand::Diff { old, new } => {
            let old = index(&transfer_reach, old).await?;
            let new = index(&transfer_reach, new).await?;
            let all = application::compare(&old, &new)
                .map_err(|error| about("a list of files is damaged", &refused(error)))?;
            context.list(
                &all.into_iter()
                    .map(DifferenceView::from)
                    .collect::<Vec<_>>(),
            )
        }

        LayerCommand::Mount { vm, layers, change } => {
            context.list(&set(&reach, vm, stacked(layers), change).await?)
        }
        LayerCommand::Unmount { vm, path, change } => {
            let none = LayerMount {
                path: path.trim_end_matches('/').to_owned(),
                ..LayerMount::default()
            };
            context.list(&set(&reach, vm, vec![none], change).await?)
        }

        LayerCommand::Replicate { layer, replicas } => {
            let progress = Progress::spinner(format!("copying {layer}"));
            let id = image::get(&reach, layer, true).await?.id;
            let copied = image::replicate(&transfer_reach, id, Vec::new(), replicas).await?;
            drop(progress);
            context.one(LayerView::from(copied))
        }
        LayerCommand::Rm { layer } => {
            image::get(&reach, layer.clone(), true).await?;
            image::delete(context, layer, Ulid::generate().to_string()).await
        }
    }
}

async fn build(reach: &Reach, args: BuildArgs) -> Result<LayerView, Failure> {
    names::check_name("name", &args.name).map_err(refused)?;
    let work = Work::new()?;
    let owner = args.chown;
    let folder = match args.from {
        Some((vm, path)) => {
            let copied = download(&work, &RunningVm::new(reach, vm.clone()), &path).await;
            copied.map_err(|failure| {
                about(format_args!("cannot read {vm}:{path} with tar"), &failure)
            })?
        }
        None => args.folder.unwrap_or_default(),
    };

    let layer = work.run("building the layer", move |scratch| {
        application::build(scratch, &folder, owner)
    });
    let file = LocalFile::check(ImageFileKind::Layer, &layer.await?).await?;

    let header = ImportImageHeader {
        name: args.name,
        owner: args.owner.owner,
        request_id: Ulid::generate().to_string(),
        ..ImportImageHeader::default()
    };
    Ok(ImageView::from(upload::send(reach, &header, &[file]).await?).into())
}

/// Copies a folder out of a guest. Unlike `cp`, keeps links that point out of it, such as those of a Python
/// environment.
async fn download(work: &Work, machine: &RunningVm<'_>, path: &str) -> Result<PathBuf, Failure> {
    let (archive, _) = work.scratch().create()?;
    let mut keep = |bytes: &[u8]| work.scratch().append(&archive, bytes);
    let words = [BUSYBOX, "tar", "-cf", "-", "-C", path, "."];
    let copied = work.shown("copying the files", 0, async {
        // Only container images have our busybox, and they may lack `tar`.
        match machine.exec(tool(&words), None, &mut keep).await? {
            How::NotStarted(_) => machine.exec(tool(&words[1..]), None, &mut keep).await,
            how => Ok(how),
        }
    });
    check(copied.await?)?;
    work.run("unpacking the files", |scratch| {
        application::unpack(scratch, archive)
    })
    .await
}

async fn index(reach: &Reach, layer: String) -> Result<Vec<u8>, Failure> {
    let request = ReadLayerIndexRequest { layer };
    let opened = ask!(reach, layers.read_layer_index, request.clone())?;
    let mut parts = opened;
    let mut index = Vec::new();
    while let Some(part) = parts.message().await? {
        index.extend_from_slice(&part.chunk);
        if index.len() > MAX_INDEX {
            return Err(Failure::refused(
                format!("layer {} has too many files to compare", request.layer),
                "",
            ));
        }
    }
    Ok(index)
}

/// Changes layers of a VM, and returns all that it has.
async fn set(
    reach: &Reach,
    vm: String,
    layers: Vec<LayerMount>,
    change: Change,
) -> Result<Vec<LayerMount>, Failure> {
    let _progress = Progress::spinner(format!("changing the layers of {vm}"));
    let request = SetLayersRequest {
        vm,
        layers,
        request_id: change.id(),
    };
    let changed = change!(reach, layers.set_layers, request)?;
    Ok(changed.layers)
}
