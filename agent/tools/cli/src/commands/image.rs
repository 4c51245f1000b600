//! `fpagent image`: imports, shows, copies and deletes images.

use std::{path::Path, time::Duration};

use builder::{
    import::{Container, FREE_BYTES, kernel, name_ports, pull},
    pull::{ImagePull, find_or_import_cd},
    upload::{self, LocalFile},
    work::about,
};
use container::image::Location;
use proto::v1::{
    CommitImageRequest, DeleteImageRequest, GetImageRequest, GuestAgent, ImageFileKind,
    ImportImageHeader, ListImagesRequest, ReplicateImageRequest, UpdateImageRequest,
};

use super::{build, checksum};
use crate::{
    args::{
        image::{ImageCommand, ImportArgs},
        screen::HardwareArg,
        vm::CreateArgs,
    },
    context::Context,
    guest_files,
    output::warn,
    signals::interruptible,
    views::image::ImageView,
};
use client::{ask, change, failure::Failure, progress::Progress, reach::Reach};

/// Time limit for copying an image: long enough for any image, so that only a lost node reaches it.
pub(super) const COPIED_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// Copies an image to more nodes, and waits for the copies: to `nodes`, or if that is empty, until
/// `replicas` nodes hold it.
pub(super) async fn replicate(
    reach: &Reach,
    image: String,
    nodes: Vec<String>,
    replicas: u32,
) -> Result<ImageView, Failure> {
    let request = ReplicateImageRequest {
        image,
        nodes,
        replicas,
    };
    // The request has no id, because repeating it changes nothing.
    ask!(reach, images.replicate_image, request.clone()).map(ImageView::from)
}

/// Creates an image from the disk of a snapshot. A large disk takes long: give `reach` the time limit
/// [`COPIED_WITHIN`].
async fn commit(reach: &Reach, request: CommitImageRequest) -> Result<ImageView, Failure> {
    let image = change!(reach, images.commit_image, request)?;
    warn(&image.warnings);
    Ok(image.into())
}

pub(crate) async fn run(context: &Context, command: ImageCommand) -> Result<(), Failure> {
    match command {
        ImageCommand::Import(args) => import(context, *args).await,
        ImageCommand::Build(args) => build::run(context, *args).await,
        ImageCommand::Commit {
            name,
            snapshot,
            owner,
            change,
        } => {
            let progress = Progress::spinner(format!("copying the disk of {snapshot}"));
            let request = CommitImageRequest {
                name,
                snapshot,
                request_id: change.id(),
                owner: owner.owner,
            };
            let image = commit(&context.reach_for(COPIED_WITHIN)?, request).await?;
            drop(progress);
            context.one(image)
        }

        ImageCommand::Ls { all } => {
            let images = list(&context.reach()?, false).await?;
            context.list_with_cache(images, all, |image| {
                image.name.starts_with(proto::BUILD_PREFIX)
            })
        }
        ImageCommand::Show { image } => context.show(&get(&context.reach()?, image, false).await?),

        ImageCommand::Set {
            image,
            boot_timeout,
            change,
        } => {
            let request = UpdateImageRequest {
                image,
                boot_timeout_ms: boot_timeout.as_millis() as u64,
                request_id: change.id(),
            };
            let reach = context.reach()?;
            let updated = change!(reach, images.update_image, request)?;
            context.one(ImageView::from(updated))
        }
        ImageCommand::Replicate {
            image,
            nodes,
            replicas,
        } => {
            let _progress = Progress::spinner(format!("copying {image}"));
            let reach = context.reach_for(COPIED_WITHIN)?;
            context.one(replicate(&reach, image, nodes, replicas).await?)
        }
        ImageCommand::Rm { image, change } => delete(context, image, change.id()).await,
    }
}

/// Lists the images, or the application layers.
pub(super) async fn list(reach: &Reach, layers: bool) -> Result<Vec<ImageView>, Failure> {
    let listed = ask!(
        reach,
        images.list_images,
        ListImagesRequest {
            layers,
            unused_bases: false
        }
    )?;
    Ok(listed.images.into_iter().map(ImageView::from).collect())
}

/// Finds an image. With `layer`, it must be an application layer.
pub async fn get(reach: &Reach, image: String, layer: bool) -> Result<ImageView, Failure> {
    let request = GetImageRequest { image, layer };
    let found = ask!(reach, images.get_image, request.clone())?;
    Ok(found.into())
}

/// Deletes an image or a layer, and says so.
pub(super) async fn delete(
    context: &Context,
    image: String,
    request_id: String,
) -> Result<(), Failure> {
    let request = DeleteImageRequest { image, request_id };
    let reach = context.reach()?;
    change!(reach, images.delete_image, request)?;
    if context.for_people() {
        return context.say(format_args!("{} deleted", request.image));
    }
    context.data(&serde_json::json!({ "name": request.image, "deleted": true }))
}

/// Returns the name or id of the image for a new VM. Imports a container image or a CD that is missing.
pub(super) async fn for_vm(context: &Context, args: &CreateArgs) -> Result<String, Failure> {
    if let Some(path) = &args.cdrom {
        return for_cd(context, args, path).await;
    }
    let Some(location) = Location::parse(&args.image) else {
        if args.pull || args.image.contains(':') {
            return Err(Failure::usage(
                format!("{:?} does not say where a container image is", args.image),
                "write docker://NAME:TAG for one in a registry",
            ));
        }
        return Ok(args.image.clone());
    };
    // The agent would refuse the name only after the import.
    credentials::names::check_name(&args.name).map_err(|error| Failure::usage(error, ""))?;

    let image = ImagePull {
        location,
        pull: pull(&args.tiny.mirrors, args.pull),
        guest: &guest_files::folder(context, &args.tiny).await?,
        owner: &args.owner.owner,
    };
    let pulled = image.run(&context.reach_for(COPIED_WITHIN)?).await;
    Ok(pulled.map_err(|failure| about(&args.image, &failure))?.id)
}

async fn for_cd(context: &Context, args: &CreateArgs, path: &Path) -> Result<String, Failure> {
    credentials::names::check_name(&args.name).map_err(|error| Failure::usage(error, ""))?;
    let file = LocalFile::check(ImageFileKind::Cdrom, path).await?;
    let sha256 = checksum::hex(checksum::of(&file).await?);

    let header = ImportImageHeader {
        guest_agent: GuestAgent::None.into(),
        hardware: HardwareArg::Plain.numbers().collect(),
        owner: args.owner.owner.clone(),
        ..ImportImageHeader::default()
    };
    let reach = context.reach_for(COPIED_WITHIN)?;
    Ok(find_or_import_cd(&reach, header, file, &sha256).await?.id)
}

async fn import(context: &Context, args: ImportArgs) -> Result<(), Failure> {
    let mut default_agent = GuestAgent::Forkypig;
    if args.cdrom.is_some() || !args.hardware.is_empty() {
        default_agent = GuestAgent::None;
    }

    let header = ImportImageHeader {
        name: args.name.clone(),
        cmdline: args.cmdline,
        ready_line: args.ready_line,
        boot_timeout_ms: args.boot_timeout.map_or(0, |timeout| {
            u64::try_from(timeout.as_millis())
                .unwrap_or(u64::MAX)
                .max(1)
        }),
        guest_agent: args
            .guest_agent
            .map_or(default_agent, GuestAgent::from)
            .into(),
        hardware: args
            .hardware
            .into_iter()
            .flat_map(HardwareArg::numbers)
            .collect(),
        owner: args.owner.owner,
        request_id: args.change.id(),
        ..ImportImageHeader::default()
    };

    let source = args.file.as_ref().and_then(|file| file.to_str());
    if let Some((source, location)) = source.zip(source.and_then(Location::parse)) {
        if args.kernel.is_some()
            || args.sha256.is_some()
            || !header.hardware.is_empty()
            || header.guest_agent() != GuestAgent::Forkypig
        {
            return Err(Failure::usage(
                "--kernel, --sha256, --hardware and --guest-agent do not apply to container images",
                "NAME@sha256:HEX selects an image by its digest",
            ));
        }
        let imported = interruptible(import_container(context, header, &location, &args.tiny));
        return context.one(imported.await.map_err(|failure| about(source, &failure))?);
    }

    let files = [
        (ImageFileKind::Kernel, &args.kernel),
        (ImageFileKind::Initrd, &args.initrd),
        (ImageFileKind::Disk, &args.disk.or(args.file)),
        (ImageFileKind::Cdrom, &args.cdrom),
    ];
    let mut checked = Vec::new();
    for (kind, path) in files {
        if let Some(path) = path {
            checked.push(LocalFile::check(kind, path).await?);
        }
    }
    if let Some(expected) = args.sha256 {
        let disk = checked
            .iter()
            .find(|file| matches!(file.kind(), ImageFileKind::Disk | ImageFileKind::Cdrom));
        let disk = disk.ok_or_else(|| Failure::usage("--sha256 needs a disk", ""))?;
        checksum::check(disk, expected).await?;
    }

    let image = upload::send(&context.reach_for(COPIED_WITHIN)?, &header, &checked).await?;
    context.one(ImageView::from(image))
}

async fn import_container(
    context: &Context,
    header: ImportImageHeader,
    location: &Location,
    options: &crate::args::build::TinyArg,
) -> Result<ImageView, Failure> {
    let tiny = kernel(&guest_files::folder(context, options).await?)?;
    let reach = context.reach_for(COPIED_WITHIN)?;
    let container = Container::find(location, pull(&options.mirrors, true)).await?;
    let config = &container.image.config;
    let image = container
        .import(&reach, &tiny, header, config, FREE_BYTES)
        .await?;
    name_ports(config);
    Ok(image.into())
}
