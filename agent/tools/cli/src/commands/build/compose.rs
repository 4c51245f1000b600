//! Finds the files and the variables that Compose would take from this computer, for `image build --compose`.
//!
//! The guest's Compose then reads the unchanged files. `clients/python/forkypig/_compose` has the same rules, and
//! `tests/clients/frameworks/test_like_compose.py` compares both with Compose.

mod document;
mod loader;
mod sources;
mod variables;

use std::{
    env,
    path::{self, Path, PathBuf},
};

use builder::{
    compose::Project,
    work::{about, refused},
};
use client::failure::Failure;
use container::{
    bundle::Bundle,
    dockerfile::{Dockerfile, Variables},
};
use serde_json::Value;

use self::{
    document::{entries, field, items, texts},
    loader::Loader,
    sources::{Sources, clean, relative},
    variables::Shell,
};
use crate::args::build::BuildArgs;

/// Returns the project, and the files that the guest gets. `arguments` replace variables of the shell.
pub(super) fn read_project(
    args: &BuildArgs,
    arguments: Variables,
) -> Result<(Project, Bundle), Failure> {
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

    let mut loader = Loader {
        shell: Shell {
            all,
            used: Variables::new(),
        },
        sources: Sources::new(folder, args.only.clone()),
    };
    add_project(&mut loader, &project)?;
    if !loader.shell.used.is_empty() {
        let names = Vec::from_iter(loader.shell.used.keys().map(String::as_str));
        eprintln!("from the environment: {}", names.join(", "));
    }

    let (bundle, sources) = loader.sources.finish()?;
    project.variables.extend(loader.shell.used);
    project.sources = Some(sources);
    Ok((project, bundle))
}

fn existing(path: &Path) -> Result<PathBuf, Failure> {
    let found = path.metadata().and_then(|_| path::absolute(path));
    let found = found.map_err(|error| about(path.display(), &refused(error)))?;
    Ok(clean(&found))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn add_project(loader: &mut Loader, project: &Project) -> Result<(), Failure> {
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
    let model = loader.load(&files, base, &scope, 0)?;

    let mut profiles = project.profiles.clone();
    if profiles.is_empty()
        && let Some(list) = loader.shell.get("COMPOSE_PROFILES", &scope)
    {
        profiles.extend(list.split(',').map(|name| name.trim().to_owned()));
    }
    let is_enabled = |name: &&str| profiles.iter().any(|one| one == name || one == "*");
    for (name, service) in entries(&model["services"]) {
        let own = Vec::from_iter(texts(&service["profiles"]));
        if own.is_empty() || own.iter().any(is_enabled) {
            add_variables(loader, &model, service, &scope)
                .and_then(|()| add_files(&mut loader.sources, &model, service, base))
                .map_err(|failure| about(format_args!("the service {name}"), &failure))?;
        }
    }
    loader.sources.add("".as_ref(), "**/.git")
}

/// Adds the variables that a service reads other than by `$NAME` in its Compose files.
fn add_variables(
    loader: &mut Loader,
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
    add_contexts(sources, &service["build"])
}

fn add_contexts(sources: &mut Sources, build: &Value) -> Result<(), Failure> {
    for context in entries(&build["additional_contexts"]).flat_map(|(_, path)| texts(path)) {
        let ignore = sources.read_optional(&Path::new(context).join(".dockerignore"))?;
        sources.add(context.as_ref(), &ignore.unwrap_or_default())?;
    }
    let Some(context) = build["context"].as_str().map(Path::new) else {
        return Ok(());
    };

    let file = context.join(build["dockerfile"].as_str().unwrap_or("Dockerfile"));
    let text = match build["dockerfile_inline"].as_str() {
        Some(text) => text.to_owned(),
        None => sources.read(&file)?,
    };
    let common = sources.read_optional(&context.join(".dockerignore"))?;
    let own = sources.read_optional(&file.with_added_extension("dockerignore"))?;
    let mut ignore = own.or(common).unwrap_or_default();

    // A repository is large, changes often, and may have credentials.
    if Dockerfile::parse(&text).is_ok_and(|file| !file.may_read(".git")) {
        ignore += "\n.git";
    }
    sources.add(context, &ignore)
}
