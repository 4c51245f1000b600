//! What the build needs to know of a project, from Compose's own reading of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use client::failure::{Failure, chain};
use container::{
    dockerfile::{Dockerfile, LocalSource, LocalSources, Scope, SyntaxError, Variables, absolute},
    image::full_name,
};
use proto::v1::ComposeSources;
use serde::Deserialize;

use super::{
    docker::script,
    images::Images,
    local::PullPolicy,
    service_builds::{ServiceBuild, Stages},
};
use crate::{
    machine::{RunningVm, tool},
    work::{about, refused},
};

/// The output of `docker compose config`. It has only the services of the enabled profiles.
#[derive(Deserialize)]
pub(super) struct Model {
    name: String,
    #[serde(default)]
    services: BTreeMap<String, Service>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Service {
    image: Option<String>,
    build: Option<Build>,
    pull_policy: String,
    volumes: Vec<Mount>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Build {
    context: String,
    pull: bool,
    dockerfile: Option<String>,
    /// [`Model::read`] also puts the text of a file here.
    dockerfile_inline: Option<String>,
    target: Option<String>,
    args: BTreeMap<String, Option<String>>,
    additional_contexts: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Mount {
    #[serde(rename = "type")]
    kind: String,
    source: String,
    target: String,
}

impl Model {
    pub async fn read(machine: &RunningVm<'_>) -> Result<Self, Failure> {
        let text = machine.ask(script(&["config"])).await;
        let text = text.map_err(|failure| about("Compose cannot read the project", &failure))?;
        let mut model: Self = serde_json::from_str(&text.replace("$$", "$")).map_err(refused)?;
        if model.services.is_empty() {
            return Err(Failure::refused(
                "the project has no service to start",
                "enable a profile",
            ));
        }

        for (name, service) in &mut model.services {
            if let Some(build) = &mut service.build
                && build.dockerfile_inline.is_none()
                && build.context.starts_with('/')
            {
                let text = machine.ask(tool(&["cat", &build.dockerfile()])).await;
                let text =
                    text.map_err(|failure| about(format_args!("the service {name}"), &failure))?;
                build.dockerfile_inline = Some(text);
            }
        }
        Ok(model)
    }

    /// Returns `volume:NAME` for each named volume, and `SERVICE-1:PATH` for each other `VOLUME` of a service's image.
    pub fn volumes(&self, images: &Images) -> Vec<String> {
        let mut all = Vec::new();
        for (name, service) in &self.services {
            let named = service
                .volumes
                .iter()
                .filter(|mount| mount.kind == "volume" && !mount.source.is_empty());
            all.extend(named.map(|mount| format!("volume:{}", mount.source)));

            let config = images.config(service.image.as_deref().unwrap_or_default());
            let paths = config.volumes.keys().map(|path| path.trim_end_matches('/'));
            let is_mounted = |path: &str| {
                service
                    .volumes
                    .iter()
                    .any(|mount| mount.target == path && !mount.source.is_empty())
            };
            all.extend(
                paths
                    .filter(|path| !is_mounted(path))
                    .map(|path| format!("{name}-1:{path}")),
            );
        }
        all
    }

    /// Describes the builds whose contexts are in the project's `folder`.
    pub fn builds(&self, folder: &str, images: &Images) -> Vec<ServiceBuild> {
        let relative = |path: &str| Some(Path::new(path).strip_prefix(folder).ok()?.to_owned());
        let builds = self.services.values().filter_map(|service| {
            let build = service.build.as_ref()?;
            let mounts = service.volumes.iter();
            let mounts = mounts
                .filter_map(|mount| Some((mount.target.clone().into(), relative(&mount.source)?)));
            Some(ServiceBuild {
                context: relative(&build.context)?,
                dockerfile: relative(&build.dockerfile())
                    .unwrap_or_else(|| build.dockerfile().into()),
                sources: build.sources(images).unwrap_or_else(all_of_context),
                mounts: mounts.collect(),
                is_refreshed: service.copies_context(),
            })
        });
        builds.collect()
    }

    pub fn has_builds(&self) -> bool {
        self.services
            .values()
            .any(|service| service.build.is_some())
    }

    /// Returns the arguments of the script's `refresh`, for the project in `folder`.
    pub fn refresh_arguments(&self, folder: &str) -> Vec<String> {
        let mut copying = Vec::new();
        let mut mounts = Vec::new();
        for (name, service) in &self.services {
            let sources = service.volumes.iter().map(|mount| &mount.source);
            let sources = sources.filter(|source| Path::new(source).starts_with(folder));
            if service.copies_context() {
                copying.push(name.as_str());
            }
            mounts.extend(sources.flat_map(|source| [name.clone(), source.clone()]));
        }
        mounts.insert(0, copying.join(" "));
        mounts
    }

    /// Refuses bind mounts whose sources have not arrived. Docker would mount an empty folder in their place.
    pub async fn check_mounts(
        &self,
        machine: &RunningVm<'_>,
        folder: &str,
        sources: Option<&ComposeSources>,
    ) -> Result<(), Failure> {
        let mounts = self.services.values().flat_map(|service| &service.volumes);
        let paths = mounts.map(|mount| mount.source.as_str());
        let mut words = vec!["missing"];
        words.extend(paths.filter(|path| path.starts_with('/')));

        for path in machine.ask(script(&words)).await?.split_terminator('\0') {
            if !may_be_missing(path, folder, sources) {
                return Err(Failure::refused(
                    format!("a service mounts {path:?}, which has not reached the VM"),
                    "move it into the project's directory, or remove the mount",
                ));
            }
            eprintln!("warning: the mount of {path:?} is empty");
        }
        Ok(())
    }

    /// Returns the full names of the images that the project does not build itself. If services differ about an
    /// image, the one that pulls more often decides.
    pub fn images(&self) -> Result<BTreeMap<String, PullPolicy>, Failure> {
        let mut needed = Vec::new();
        let mut built = BTreeSet::new();
        for (name, service) in &self.services {
            let Some(build) = &service.build else {
                let policy = match &*service.pull_policy {
                    "never" => PullPolicy::Never,
                    "" | "missing" | "if_not_present" | "build" => PullPolicy::Missing,
                    _ => PullPolicy::Always,
                };
                needed.extend(service.image.clone().map(|image| (image, policy)));
                continue;
            };
            let result = service
                .image
                .clone()
                .unwrap_or_else(|| format!("{}-{name}", self.name));
            built.extend(full_name(&result).ok());

            let bases = build.images(name);
            let policy = if build.pull {
                PullPolicy::Always
            } else {
                PullPolicy::Missing
            };
            needed.extend(bases.into_iter().map(|base| (base, policy)));
        }

        let mut images = BTreeMap::new();
        for (name, policy) in needed {
            let name = full_name(&name).map_err(|error| about(&name, &refused(error)))?;
            let known = images.entry(name).or_insert(policy);
            *known = policy.max(*known);
        }
        images.retain(|name, _| !built.contains(name));
        Ok(images)
    }
}

fn may_be_missing(path: &str, folder: &str, sources: Option<&ComposeSources>) -> bool {
    let path = PathBuf::from(absolute("/", path));
    match sources {
        Some(sources) => sources
            .absent
            .iter()
            .any(|absent| path == Path::new(&absolute(folder, absent))),
        // An earlier client has sent only the folder. What is beside it is surely lost.
        None => {
            path.starts_with(folder)
                || !Path::new(folder)
                    .parent()
                    .is_some_and(|parent| path.starts_with(parent))
        }
    }
}

impl Service {
    /// True if the service is built, and sees later changes of its context only after another build.
    fn copies_context(&self) -> bool {
        self.build.as_ref().is_some_and(|build| {
            let mut sources = self.volumes.iter().filter(|mount| mount.kind == "bind");
            !sources.any(|mount| Path::new(&build.context).starts_with(&mount.source))
        })
    }
}

/// Stands for a Dockerfile that only Docker can read.
fn all_of_context() -> LocalSources {
    LocalSources(vec![LocalSource {
        is_followed_by_run: true,
        ..LocalSource::default()
    }])
}

impl Build {
    fn dockerfile(&self) -> String {
        absolute(
            &self.context,
            self.dockerfile.as_deref().unwrap_or("Dockerfile"),
        )
    }

    fn images(&self, service: &str) -> Vec<String> {
        let subject = format!("the images of {service}");
        let Some(text) = &self.dockerfile_inline else {
            warn_of_pull(&subject, "its context is remote");
            return Vec::new();
        };
        self.images_in(text).unwrap_or_else(|error| {
            warn_of_pull(&subject, &chain(&error));
            Vec::new()
        })
    }

    fn images_in(&self, dockerfile: &str) -> Result<Vec<String>, SyntaxError> {
        let mut file = Dockerfile::parse(&dockerfile.replace("\r\n", "\n"))?;
        self.drop_later_stages(&mut file);
        let mut images = Scope::global(&file, self.arguments())?.images_of(&file);
        images.retain(|name| !self.additional_contexts.contains_key(name));
        Ok(images)
    }

    fn sources(&self, images: &Images) -> Option<LocalSources> {
        let text = self.dockerfile_inline.as_ref()?.replace("\r\n", "\n");
        let mut file = Dockerfile::parse_for_docker(&text).ok()?;
        self.drop_later_stages(&mut file);
        let stages = Stages {
            file: &file,
            global: Scope::global(&file, self.arguments()).ok()?,
            images,
        };
        Some(stages.follow(file.stages.len() - 1).ok()?.1)
    }

    /// Docker reports a target that does not exist.
    fn drop_later_stages(&self, file: &mut Dockerfile) {
        if let Some(target) = self
            .target
            .as_ref()
            .and_then(|name| file.stage(name, usize::MAX))
        {
            file.stages.truncate(target + 1);
        }
    }

    fn arguments(&self) -> Variables {
        let all = self.args.clone().into_iter();
        all.filter_map(|(name, value)| Some((name, value?)))
            .collect()
    }
}

fn warn_of_pull(what: &str, why: &str) {
    let warning =
        format!("Docker in the guest must pull {what}, without your logins and mirrors: {why}");
    eprintln!("warning: {}", warning.replace(char::is_control, " "));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_images_of_a_dockerfile_are_neither_stages_nor_contexts() {
        let build = json!({"args": {"V": "2", "UNSET": null}, "target": "last", "additional_contexts": {"docs": "/x"}});
        let build: Build = serde_json::from_value(build).unwrap();
        let text = "\u{feff}ARG V=1\r\nFROM go:$V AS tool\r\nFROM tool\r\nFROM scratch AS last\r\n\
                    COPY --from=0 a a\r\nCOPY --from=docs b b\r\nCOPY --from=uv c c\r\nFROM unused\r\n";
        assert_eq!(build.images_in(text).unwrap(), ["go:2", "uv"]);
    }

    #[test]
    fn a_mount_may_be_missing_only_if_the_client_lacks_it_too() {
        let sources = ComposeSources {
            absent: vec!["./new/".to_owned(), "/logs".to_owned()],
            ..ComposeSources::default()
        };
        for (path, with_sources, without) in [
            ("/project/a/new", true, true),
            ("/logs/", true, true),
            ("/project/a/lost", false, true),
            ("/data", false, true),
            ("/project/ab", false, false),
        ] {
            assert_eq!(
                may_be_missing(path, "/project/a", Some(&sources)),
                with_sources,
                "{path}"
            );
            assert_eq!(may_be_missing(path, "/project/a", None), without, "{path}");
        }
    }
}
