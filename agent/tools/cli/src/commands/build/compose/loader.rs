//! Follows `include` and `extends`, and merges the files of a project, as far as paths and variables depend on it.
//!
//! All paths are absolute, or relative to the folder of the build. `base` is the folder to which a file's paths refer.

use std::path::{Path, PathBuf};

use builder::work::about;
use client::failure::Failure;
use container::dockerfile::Variables;
use serde_json::{Value, json};

use super::{
    document::{self, field, items, merge, texts, to_mapping},
    variables::{MAX_DEPTH, Shell},
};
use crate::commands::build::sources::Sources;

const MAIN_FILES: &str = "compose.yaml compose.yml docker-compose.yml docker-compose.yaml";
const OVERRIDES: &str = "compose.override.yml compose.override.yaml docker-compose.override.yml docker-compose.override.yaml";

pub struct Loader<'a> {
    pub shell: Shell,
    pub sources: &'a mut Sources,
}

impl Loader<'_> {
    /// Returns the files that Compose takes in `base` without `-f`.
    pub fn find_files(
        &mut self,
        base: &Path,
        scope: &mut Variables,
    ) -> Result<Vec<PathBuf>, Failure> {
        if !self.shell.all.contains_key("COMPOSE_FILE") {
            *scope = self.main_scope(base, scope)?;
        }
        if let Some(list) = self.shell.get("COMPOSE_FILE", scope) {
            let separator = self.shell.get("COMPOSE_PATH_SEPARATOR", scope);
            let files = list.split(separator.as_deref().unwrap_or(":"));
            return Ok(files.map(|file| base.join(file)).collect());
        }

        let found = [MAIN_FILES, OVERRIDES].into_iter().map_while(|names| {
            let mut files = names.split(' ').map(|name| base.join(name));
            files.find(|file| self.sources.is_file(file))
        });
        Ok(found.collect())
    }

    pub fn main_scope(&mut self, base: &Path, outer: &Variables) -> Result<Variables, Failure> {
        let list = self.shell.get("COMPOSE_ENV_FILES", &Variables::new());
        let files = list.iter().flat_map(|list| list.split_terminator(','));
        self.scope(files.map(|file| base.join(file)).collect(), base, outer)
    }

    /// Returns `outer` with the variables of `files`, by default those of `.env`.
    fn scope(
        &mut self,
        mut files: Vec<PathBuf>,
        base: &Path,
        outer: &Variables,
    ) -> Result<Variables, Failure> {
        if files.is_empty() && self.sources.is_file(&base.join(".env")) {
            files.push(base.join(".env"));
        }

        let mut scope = outer.clone();
        for file in files {
            let text = self.sources.read(&file)?;
            self.shell.read_env(&text, &mut scope, outer)?;
        }
        Ok(scope)
    }

    /// Adds `COMPOSE_PROJECT_NAME` to `scope`, because paths may contain it.
    pub fn name_project(
        &mut self,
        files: &[PathBuf],
        base: &Path,
        scope: &mut Variables,
    ) -> Result<(), Failure> {
        const NAME: &str = "COMPOSE_PROJECT_NAME";
        if self.shell.get(NAME, scope).is_some() {
            return Ok(());
        }

        let folder = self.sources.absolute(base);
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        scope.insert(NAME.to_owned(), project_name(&name));
        for file in files {
            for document in self.documents(file, scope)? {
                if let Some(name) = document["name"].as_str() {
                    scope.insert(NAME.to_owned(), project_name(name));
                }
            }
        }
        Ok(())
    }

    pub fn load(
        &mut self,
        files: &[PathBuf],
        base: &Path,
        scope: &Variables,
        depth: usize,
    ) -> Result<Value, Failure> {
        check_depth(depth)?;
        let mut model = Value::Null;
        for file in files {
            for mut document in self.documents(file, scope)? {
                for include in items(&document["include"]) {
                    merge(&mut model, self.include(include, base, scope, depth + 1)?);
                }

                let original = document.clone();
                for (name, service) in section(&mut document, "services") {
                    *service = self.service(&original, name, base, scope, depth)?;
                }
                for kind in ["configs", "secrets", "volumes"] {
                    for (_, resource) in section(&mut document, kind) {
                        self.resolve(resource.get_mut("file"), base);
                        self.resolve(resource.pointer_mut("/driver_opts/device"), base);
                    }
                }
                merge(&mut model, document);
            }
        }

        for (_, service) in section(&mut model, "services") {
            if let Some(Value::Object(build)) = service.get_mut("build") {
                build.entry("context").or_insert(base.to_str().into());
            }
        }
        Ok(model)
    }

    fn documents(&mut self, file: &Path, scope: &Variables) -> Result<Vec<Value>, Failure> {
        let text = self.sources.read(file)?;
        let documents = document::parse(&text, &mut self.shell, scope);
        documents.map_err(|failure| about(file.display(), &failure))
    }

    fn include(
        &mut self,
        include: &Value,
        base: &Path,
        outer: &Variables,
        depth: usize,
    ) -> Result<Value, Failure> {
        let paths = |list| Vec::from_iter(texts(list).map(|path| base.join(path)));
        let files = paths(include.get("path").unwrap_or(include));
        let own_base = match include["project_directory"].as_str() {
            Some(folder) => {
                // Compose takes a missing folder for a file.
                self.sources.add_entry(&base.join(folder))?;
                &base.join(folder)
            }
            None => files.first().and_then(|file| file.parent()).unwrap_or(base),
        };

        let scope = self.scope(paths(&include["env_file"]), own_base, outer)?;
        self.load(&files, own_base, &scope, depth)
    }

    /// Returns a service with all that it extends.
    fn service(
        &mut self,
        document: &Value,
        name: &str,
        base: &Path,
        scope: &Variables,
        depth: usize,
    ) -> Result<Value, Failure> {
        check_depth(depth)?;
        let mut service = document["services"][name].clone();
        self.normalize(&mut service, base);
        let Some(parent) = field(&service["extends"], "service") else {
            return Ok(service);
        };

        let mut merged = match service["extends"]["file"].as_str() {
            None => self.service(document, parent, base, scope, depth + 1)?,
            Some(file) => {
                let file = base.join(file);
                let mut other = Value::Null;
                for document in self.documents(&file, scope)? {
                    merge(&mut other, document);
                }
                let base = file.parent().unwrap_or(base);
                self.service(&other, parent, base, scope, depth + 1)?
            }
        };
        merge(&mut merged, service);
        Ok(merged)
    }

    /// Gives each setting one form, and resolves its paths. `volumes` becomes a mapping from each target.
    fn normalize(&mut self, service: &mut Value, base: &Path) {
        if let Some(build @ Value::String(_)) = service.get_mut("build") {
            *build = json!({"context": build});
        }
        for list in [
            "/environment",
            "/networks",
            "/build/args",
            "/build/additional_contexts",
        ] {
            service.pointer_mut(list).into_iter().for_each(to_mapping);
        }
        if let Some(build) = service.get_mut("build") {
            if build["context"] == "" {
                build["context"] = ".".into();
            }
            self.resolve(build.get_mut("context"), base);
            for (_, context) in section(build, "additional_contexts") {
                self.resolve(Some(context), base);
            }
        }

        for key in ["env_file", "label_file"] {
            if let Some(files) = service.get_mut(key) {
                let paths = items(files).iter().filter_map(|file| field(file, "path"));
                *files = paths.map(|path| self.path(path, base)).collect();
            }
        }
        if let Some(mounts) = service.get_mut("volumes") {
            let all = items(mounts).iter();
            *mounts = all.filter_map(|mount| self.mount(mount, base)).collect();
        }
    }

    fn mount(&mut self, mount: &Value, base: &Path) -> Option<(String, Value)> {
        let (source, target) = match mount.as_str() {
            Some(short) => short.split_once(':').unwrap_or(("", short)),
            None => (
                field(mount, "source").unwrap_or(""),
                field(mount, "target")?,
            ),
        };
        let is_bind = mount["type"] == "bind" || source.starts_with(['.', '/', '~']);
        let path = is_bind.then(|| self.path(source, base));
        let target = target.split(':').next()?.trim_end_matches('/');
        Some((target.to_owned(), json!({"path": path, "volume": source})))
    }

    fn resolve(&mut self, path: Option<&mut Value>, base: &Path) {
        if let Some(path) = path
            && let Some(text) = path.as_str()
        {
            *path = self.path(text, base);
        }
    }

    /// Returns null for the address of a remote context, and for the empty text that an unset variable leaves.
    fn path(&mut self, text: &str, base: &Path) -> Value {
        let remotes = ["git@", "github.com/", "service:"];
        if text.is_empty()
            || text.contains("://")
            || remotes.iter().any(|start| text.starts_with(start))
        {
            return Value::Null;
        }
        if let Some(rest) = text.strip_prefix('~')
            && let Some(home) = self.shell.get("HOME", &Variables::new())
        {
            return format!("{home}/{rest}").into();
        }
        base.join(text).to_str().into()
    }
}

fn section<'a>(
    value: &'a mut Value,
    key: &str,
) -> impl Iterator<Item = (&'a String, &'a mut Value)> + use<'a> {
    let section = value.get_mut(key).and_then(Value::as_object_mut);
    section.into_iter().flatten()
}

fn project_name(text: &str) -> String {
    let mut name = text.to_lowercase();
    name.retain(|letter| letter.is_ascii_alphanumeric() || "_-".contains(letter));
    name.trim_start_matches(['_', '-']).to_owned()
}

fn check_depth(depth: usize) -> Result<(), Failure> {
    if depth > MAX_DEPTH {
        return Err(Failure::refused("`include` or `extends` has a cycle", ""));
    }
    Ok(())
}
