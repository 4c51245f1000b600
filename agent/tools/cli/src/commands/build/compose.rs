//! Finds the files and the variables that Compose would take from this computer.
//!
//! The guest's Compose then reads the unchanged files. `tests/clients/frameworks/test_like_compose.py` compares the result
//! with what Compose reads in place.

mod document;
mod loader;
mod variables;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{self, Path, PathBuf},
};

use builder::{
    compose::Project,
    work::{about, refused},
};
use client::failure::Failure;
use container::dockerfile::Variables;
use proto::v1::ComposeSources;
use serde_json::Value;

use self::{
    document::{entries, field, filled, is_true, items, texts, without_marks},
    loader::Loader,
    variables::Shell,
};
use super::{
    exclusions::Exclusions,
    sources::{Sources, clean, relative},
};
use crate::args::build::BuildArgs;

/// The pull policies with which an image comes from the user's Docker, if that has it.
const LOCAL_FIRST: [&str; 4] = ["missing", "if_not_present", "never", "build"];

/// The options that Compose gets. Paths are relative to the project's folder.
pub(super) struct Selection<'a> {
    pub working_folder: &'a str,
    /// Without any, Compose finds its files.
    pub files: &'a [String],
    pub profiles: &'a [String],
}

/// What a project has besides its files.
pub(super) struct Found {
    /// The variables of the environment that Compose reads.
    pub variables: Variables,
    /// The enabled services. Their `networks` map names to definitions.
    pub services: BTreeMap<String, Value>,
}

/// Returns the project, and the files that the guest gets. `arguments` replace variables of the shell.
pub(super) fn read_project(
    args: &BuildArgs,
    arguments: Variables,
) -> Result<(Project, Sources), Failure> {
    let paths = args.compose.iter().map(|path| existing(path));
    let paths: Vec<_> = paths.collect::<Result<_, _>>()?;
    let mut all: Variables = env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect();
    let (own_folder, files) = match &paths[..] {
        [folder] if folder.is_dir() => {
            all.insert("PWD".to_owned(), text(folder));
            (folder.as_path(), &[][..])
        }
        files => {
            let first = files.first().and_then(|first| first.parent());
            (first.unwrap_or(Path::new("/")), files)
        }
    };
    all.extend(arguments.clone());

    let folder = existing(args.context.as_deref().unwrap_or(own_folder))?;
    let files = files.iter().map(|file| text(relative(&folder, file)));
    let mut project = Project {
        folder_name: text(folder.file_name().unwrap_or_default().as_ref()),
        working_folder: text(relative(&folder, own_folder)),
        files: files.collect(),
        profiles: args.profiles.clone(),
        variables: arguments,
        sources: None,
    };

    let exclusions = args.only.clone().map_or_default(Exclusions::AllBut);
    let mut sources = Sources::new(folder, exclusions);
    let selection = Selection {
        working_folder: &project.working_folder,
        files: &project.files,
        profiles: &project.profiles,
    };
    let Found { variables, .. } = add_project(&mut sources, all, &selection)?;
    sources.add_rest("".as_ref(), "")?;
    // A repository is large, changes often, and may have credentials.
    sources.complete("**/.git")?;

    for path in &sources.outside {
        eprintln!("from outside the project's directory: {path:?}");
    }
    if !variables.is_empty() {
        let names = Vec::from_iter(variables.keys().map(String::as_str));
        eprintln!("from the environment: {}", names.join(", "));
    }

    project.variables.extend(variables);
    project.sources = Some(ComposeSources {
        folder: sources.folder_in_place(),
        absent: sources.absent.clone(),
    });
    Ok((project, sources))
}

fn existing(path: &Path) -> Result<PathBuf, Failure> {
    let found = path.metadata().and_then(|_| path::absolute(path));
    let found = found.map_err(|error| about(path.display(), &refused(error)))?;
    Ok(clean(&found))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Adds the files and images that the enabled services name.
pub(super) fn add_project(
    sources: &mut Sources,
    environment: Variables,
    project: &Selection<'_>,
) -> Result<Found, Failure> {
    let shell = Shell {
        all: environment,
        used: Variables::new(),
        asked: BTreeSet::new(),
    };
    let mut loader = Loader { shell, sources };
    let mut scope = Variables::new();
    let mut files = Vec::from_iter(project.files.iter().map(PathBuf::from));
    if files.is_empty() {
        files = loader.find_files(project.working_folder.as_ref(), &mut scope)?;
    }
    let Some(base) = files.first().and_then(|first| first.parent()) else {
        return Err(Failure::refused("the directory has no compose.yaml", ""));
    };

    scope = loader.main_scope(base, &scope)?;
    loader.name_project(&files, base, &mut scope)?;
    let model = without_marks(loader.load(&files, base, &scope, 0)?);

    let mut profiles = project.profiles.to_vec();
    if profiles.is_empty()
        && let Some(list) = loader.shell.get("COMPOSE_PROFILES", &scope)
    {
        profiles.extend(list.split(',').map(|name| name.trim().to_owned()));
    }
    let is_enabled = |name: &&str| profiles.iter().any(|one| one == name || one == "*");

    let mut services = BTreeMap::new();
    for (name, service) in entries(&model["services"]) {
        let own = Vec::from_iter(texts(&service["profiles"]));
        if service.is_object() && (own.is_empty() || own.iter().any(is_enabled)) {
            add_variables(&mut loader, &model, service, &scope)
                .and_then(|()| add_files(loader.sources, &model, service, base))
                .and_then(|()| add_image(&mut loader, service, &scope))
                .map_err(|failure| about(format_args!("the service {name}"), &failure))?;

            let networks = entries(&service["networks"])
                .map(|(name, _)| (name, model["networks"][name].clone()));
            let mut service = service.clone();
            service["networks"] = networks.collect();
            services.insert(name.clone(), service);
        }
    }
    loader.sources.consulted.variables = loader.shell.asked;
    Ok(Found {
        variables: loader.shell.used,
        services,
    })
}

/// Adds the variables that a service reads other than by `$NAME` in its Compose files.
fn add_variables(
    loader: &mut Loader<'_>,
    model: &Value,
    service: &Value,
    scope: &Variables,
) -> Result<(), Failure> {
    let settings = entries(&service["environment"]).chain(entries(&service["build"]["args"]));
    let bare = settings.filter_map(|(name, value)| value.is_null().then_some(name.as_str()));
    let of_secrets = secrets(model, service).filter_map(|one| one["environment"].as_str());
    for name in bare.chain(of_secrets) {
        loader.shell.get(name, scope);
    }

    let mut own_scope = scope.clone();
    for file in texts(&service["env_file"]) {
        if let Some(text) = loader.sources.read_optional(file.as_ref())? {
            loader.shell.read_env(&text, &mut own_scope, scope)?;
        }
    }
    Ok(())
}

/// Returns the definitions of a service's secrets and configs.
fn secrets<'a>(model: &'a Value, service: &'a Value) -> impl Iterator<Item = &'a Value> {
    let lists = [
        ("configs", service),
        ("secrets", service),
        ("secrets", &service["build"]),
    ];
    lists.into_iter().flat_map(move |(kind, user)| {
        let all = items(&user[kind]).iter();
        all.filter_map(move |one| model[kind].get(field(one, "source")?))
    })
}

fn add_files(
    sources: &mut Sources,
    model: &Value,
    service: &Value,
    base: &Path,
) -> Result<(), Failure> {
    let mut paths = Vec::from_iter(texts(&service["label_file"]));
    paths.extend(secrets(model, service).filter_map(|one| one["file"].as_str()));
    // Unlike a mount, these are read once.
    sources
        .consulted
        .files
        .extend(paths.iter().map(PathBuf::from));
    for (_, mount) in entries(&service["volumes"]) {
        paths.extend(mount["path"].as_str());
        let options = &model["volumes"][field(mount, "volume").unwrap_or("")]["driver_opts"];
        if texts(&options["o"]).any(|words| words.contains("bind")) {
            paths.extend(options["device"].as_str());
        }
    }
    for path in paths {
        sources.add(path.as_ref(), "")?;
    }

    for option in texts(&service["security_opt"]) {
        if let Some(("seccomp", file)) = option.split_once([':', '=']) {
            sources.read_optional(&base.join(file))?;
        }
    }
    Ok(())
}

/// Adds a service's image, or what its build needs.
fn add_image(loader: &mut Loader<'_>, service: &Value, scope: &Variables) -> Result<(), Failure> {
    let Loader { shell, sources } = loader;
    let Some(build) = service.get("build").filter(|build| build.is_object()) else {
        let image = texts(&service["image"]).map(str::to_owned);
        if LOCAL_FIRST.contains(&filled(&service["pull_policy"]).unwrap_or("missing")) {
            sources.images.extend(image);
        } else {
            sources.pulled_images.extend(image);
        }
        return Ok(());
    };

    for context in entries(&build["additional_contexts"]).flat_map(|(_, path)| texts(path)) {
        let ignore = sources.read_optional(&Path::new(context).join(".dockerignore"))?;
        sources.add(context.as_ref(), &ignore.unwrap_or_default())?;
    }
    let Some(context) = build["context"].as_str().map(Path::new) else {
        return Ok(());
    };

    let file = context.join(filled(&build["dockerfile"]).unwrap_or("Dockerfile"));
    let text = match filled(&build["dockerfile_inline"]) {
        Some(text) => text.to_owned(),
        None => sources.read(&file)?,
    };
    let arguments = entries(&build["args"]).filter_map(|(name, value)| {
        let value = match value {
            Value::Null => shell.get(name, scope)?,
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        Some((name.clone(), value))
    });
    sources.add_images(&text, arguments.collect(), is_true(&build["pull"]));

    let common = sources.read_optional(&context.join(".dockerignore"))?;
    let own = sources.read_optional(&file.with_added_extension("dockerignore"))?;
    sources.add_context(context, &own.or(common).unwrap_or_default(), &text)
}
