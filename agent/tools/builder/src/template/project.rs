//! Builds a template from an uploaded folder, with the front end for Dockerfiles or that for Compose.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use client::failure::{Failure, FailureKind};
use container::{
    bundle::Bundle,
    context::Context,
    dockerfile::{Dockerfile, Scope},
    image::{Login, Pull, full_name},
};
use proto::{
    peer::BuildJob,
    v1::{
        BuildProject, ComposeProject, DockerfileProject, Reason, StartBuildRequest,
        build_project::Kind,
    },
};

use super::job;
use crate::{
    base,
    cluster::Cluster,
    compose::{self, ComposeBuild, Project, ProjectFiles},
    dockerfile::{self, DockerfileBuild, Secrets, Startup},
    import::{kernel, pull},
    work::{Work, about, refused},
};

const READY_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns a new snapshot, which the build's lease keeps.
pub async fn build(
    cluster: Cluster<'_>,
    job: &BuildJob,
    request: &StartBuildRequest,
    project: &BuildProject,
) -> Result<String, Failure> {
    let upload = Upload {
        job,
        request,
        project,
        template: job.build.as_ref().map_or("", |build| &build.template),
    };
    let last_step = match &project.kind {
        None => return Err(Failure::refused("the project has no kind", "")),
        Some(Kind::Dockerfile(kind)) => upload.build_dockerfile(cluster, kind).await?,
        Some(Kind::Compose(kind)) => {
            let inputs = upload.compose(kind).await?;
            compose::build_warm(cluster, &inputs, project.start_egress.as_ref()).await?
        }
    };

    let machine = job::fork_for_result(cluster, &last_step, upload.template).await?;
    let snapshot = cluster.capture_template(&machine).await?;
    base::remove_unused(cluster).await?;
    Ok(snapshot)
}

/// Returns `Build.failed_step`. Only failures of calls have a reason.
pub fn blame(failure: &Failure) -> &'static str {
    match (failure.reason, failure.kind) {
        (Reason::NoCapacity | Reason::OverQuota, _) => "room",
        (
            Reason::Unspecified,
            FailureKind::Refused | FailureKind::Usage | FailureKind::TimedOut,
        ) => "project",
        _ => "",
    }
}

fn in_upload(failure: Failure) -> Failure {
    about("the uploaded archive", &failure)
}

struct Upload<'a> {
    job: &'a BuildJob,
    request: &'a StartBuildRequest,
    project: &'a BuildProject,
    template: &'a str,
}

impl Upload<'_> {
    async fn build_dockerfile(
        &self,
        cluster: Cluster<'_>,
        kind: &DockerfileProject,
    ) -> Result<String, Failure> {
        let work = Work::new()?;
        let archive = self.archive(&self.project.archive);
        let unpacking = work.run("reading files", move |scratch| {
            Context::from_archive(&archive, scratch)
        });
        let files = unpacking.await.map_err(in_upload)?;

        let in_file = |error| about("Dockerfile", &refused(error));
        let file = Dockerfile::parse(&kind.text).map_err(in_file)?;
        let inputs = DockerfileBuild {
            name: self.template.to_owned(),
            path: "Dockerfile".to_owned(),
            target: file.stages.len() - 1,
            global: Scope::global(&file, kind.arguments.clone()).map_err(in_file)?,
            file,
            files: files.into(),
            secrets: Secrets::read(&[])?,
            tiny: kernel(self.job.guest.as_ref())?,
            pull: self.pull()?,
            vm: job::vm_options(self.job),
            cache: job::cache_options(self.request),
            ready_timeout: self.ready_timeout(),
            is_on_node: true,
        };

        let startup = Startup {
            variables: &self.project.variables,
            idle_command: &kind.idle_command,
            ready: &self.request.ready_command,
            egress: self.project.start_egress.as_ref(),
        };
        dockerfile::build_warm(cluster, &inputs, startup).await
    }

    async fn compose(&self, kind: &ComposeProject) -> Result<ComposeBuild, Failure> {
        let archive = self.archive(&self.project.archive);
        let packing =
            ProjectFiles::pack(move |scratch| Bundle::from_whole_archive(&archive, scratch));

        Ok(ComposeBuild {
            name: self.template.to_owned(),
            project: Project {
                folder_name: kind.folder_name.clone(),
                working_folder: String::new(),
                files: kind.files.clone(),
                profiles: kind.profiles.clone(),
                variables: self.project.variables.clone(),
                sources: kind.sources.clone(),
            },
            files: packing.await.map_err(in_upload)?,
            ready: self.request.ready_command.clone(),
            tiny: kernel(self.job.guest.as_ref())?,
            pull: self.pull()?,
            vm: job::vm_options(self.job),
            cache: job::cache_options(self.request),
            ready_timeout: self.ready_timeout(),
            is_on_node: true,
        })
    }

    fn archive(&self, name: &str) -> PathBuf {
        Path::new(&self.job.archives).join(name)
    }

    fn pull(&self) -> Result<Pull, Failure> {
        let logins = self.project.logins.clone().into_iter();
        let logins = logins.map(|(registry, login)| (registry, (login.user, login.password)));
        let mut pull = Pull {
            login: Login::ByRegistry(logins.collect()),
            ..pull(&self.job.mirrors, true)
        };

        for (name, archive) in &self.project.images {
            let name = full_name(name).map_err(|error| about(name, &refused(error)))?;
            pull.saved.insert(name, self.archive(archive));
        }
        Ok(pull)
    }

    fn ready_timeout(&self) -> Duration {
        match self.project.ready_timeout_ms {
            0 => READY_TIMEOUT,
            stated => Duration::from_millis(stated),
        }
    }
}
