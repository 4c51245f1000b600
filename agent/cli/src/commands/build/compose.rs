//! Finds the folder, the files and the variables of `image build --compose`.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
};

use builder::{
    compose::Project,
    work::{about, refused},
};
use client::failure::Failure;

use crate::{args::build::BuildArgs, text};

/// Variables of Compose that select what runs.
const SETTINGS: [&str; 2] = ["COMPOSE_PROFILES", "COMPOSE_PROJECT_NAME"];
/// Variables that must describe the guest.
const OF_GUEST: [&str; 6] = ["HOME", "HOSTNAME", "PATH", "PWD", "SHELL", "USER"];

/// Returns the project, and the folder that the guest gets.
pub(super) fn read_project(args: &BuildArgs) -> Result<(Project, PathBuf), Failure> {
    let paths: Vec<_> = args
        .compose
        .iter()
        .map(|path| real(path))
        .collect::<Result<_, _>>()?;
    let (own_folder, files) = match &paths[..] {
        [folder] if folder.is_dir() => (folder.as_path(), &[][..]),
        files => {
            let first = files.first().and_then(|first| first.parent());
            (first.unwrap_or(Path::new("/")), files)
        }
    };
    let folder = real(args.context.as_deref().unwrap_or(own_folder))?;

    let mut project = Project {
        folder_name: folder
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        working_folder: inside(&folder, own_folder)?,
        files: files
            .iter()
            .map(|file| inside(&folder, file))
            .collect::<Result<_, _>>()?,
        profiles: args.profiles.clone(),
        variables: Default::default(),
    };

    let named = named_variables(own_folder, files)?;
    let values = named
        .into_iter()
        .filter_map(|name| Some((name.clone(), env::var(name).ok()?)));
    project.variables.extend(values);
    if !project.variables.is_empty() {
        let names = Vec::from_iter(project.variables.keys().map(String::as_str));
        eprintln!("from the environment: {}", names.join(", "));
    }
    Ok((project, folder))
}

fn real(path: &Path) -> Result<PathBuf, Failure> {
    path.canonicalize()
        .map_err(|error| about(path.display(), &refused(error)))
}

fn inside(folder: &Path, path: &Path) -> Result<String, Failure> {
    match path.strip_prefix(folder) {
        Ok(relative) => Ok(relative.to_string_lossy().into_owned()),
        Err(_) => Err(Failure::usage(
            format!("{} is not in {}", path.display(), folder.display()),
            "name a folder with all files of the project as DIR",
        )),
    }
}

/// Returns the variables that the project's files may read. The user's other variables stay on this computer.
fn named_variables(folder: &Path, files: &[PathBuf]) -> Result<BTreeSet<String>, Failure> {
    let mut files = files.to_vec();
    if files.is_empty() {
        let names = [
            "compose",
            "compose.override",
            "docker-compose",
            "docker-compose.override",
        ];
        let names = names
            .iter()
            .flat_map(|name| ["yaml", "yml"].map(|end| format!("{name}.{end}")));
        files.extend(
            names
                .map(|name| folder.join(name))
                .filter(|file| file.exists()),
        );
    }
    files.extend(Some(folder.join(".env")).filter(|file| file.is_file()));

    let mut names = BTreeSet::from(SETTINGS.map(String::from));
    for file in files {
        let bytes = fs::read(&file).map_err(|error| about(file.display(), &refused(error)))?;
        names.extend(references(&String::from_utf8_lossy(&text::clean(bytes))));
    }
    names.retain(|name| !name.is_empty() && !OF_GUEST.contains(&name.as_str()));
    Ok(names)
}

/// Returns the names in `$NAME` and `${NAME…}`. `$$` is a dollar sign.
fn references(text: &str) -> Vec<String> {
    let text = text.replace("$$", "");
    let names = text.split('$').skip(1).map(|rest| {
        let letters = rest.strip_prefix('{').unwrap_or(rest).chars();
        letters
            .take_while(|letter| letter.is_ascii_alphanumeric() || *letter == '_')
            .collect()
    });
    names.collect()
}

#[cfg(test)]
mod tests {
    use super::references;

    #[test]
    fn only_variables_that_compose_replaces_are_found() {
        let text = "image: a:${TAG:-${OTHER}}\ncommand: echo $$SECRET $$$PORT_1/x";
        assert_eq!(references(text), ["TAG", "OTHER", "PORT_1"]);
    }
}
