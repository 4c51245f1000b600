//! Builds a template from an uploaded folder, with the front end for Dockerfiles or that for Compose.

use std::{path::Path, sync::Arc, time::Duration};

use client::failure::{Failure, FailureKind};
use container::{
    context::Context,
    dockerfile::{Dockerfile, Scope},
    image::{Login, Pull},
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
    compose::{self, ComposeBuild, Project},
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
    let work = Work::new()?;
    let archive = Path::new(&job.archives).join(&project.archive);
    // Docker in the guest applies the `.dockerignore` of each service.
    let keeps_all = matches!(project.kind, Some(Kind::Compose(_)));
    let unpacking = work.run("reading files", move |scratch| {
        Context::from_archive(&archive, keeps_all, scratch)
    });
    let files = unpacking
        .await
        .map_err(|failure| about("the uploaded archive", &failure))?;

    let upload = Upload {
        job,
        request,
        project,
        files: files.into(),
        template: job.build.as_ref().map_or("", |build| &build.template),
    };
    let last_step = match &project.kind {
        None => return Err(Failure::refused("the project has no kind", "")),
        Some(Kind::Dockerfile(kind)) => upload.build_dockerfile(cluster, kind).await?,
        Some(Kind::Compose(kind)) => compose::build_warm(cluster, &upload.compose(kind)?).await?,
    };

    let machine = job::fork_for_result(cluster, &last_step, upload.template).await?;
    let snapshot = cluster.capture(&machine).await?;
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

struct Upload<'a> {
    job: &'a BuildJob,
    request: &'a StartBuildRequest,
    project: &'a BuildProject,
    files: Arc<Context>,
    template: &'a str,
}

impl Upload<'_> {
    async fn build_dockerfile(
        &self,
        cluster: Cluster<'_>,
        kind: &DockerfileProject,
    ) -> Result<String, Failure> {
        let in_file = |error| about("Dockerfile", &refused(error));
        let file = Dockerfile::parse(&kind.text).map_err(in_file)?;
        let inputs = DockerfileBuild {
            name: self.template.to_owned(),
            path: "Dockerfile".to_owned(),
            target: file.stages.len() - 1,
            global: Scope::global(&file, kind.arguments.clone()).map_err(in_file)?,
            file,
            files: Arc::clone(&self.files),
            secrets: Secrets::read(&[])?,
            tiny: kernel(self.job.guest.as_ref())?,
            pull: self.pull(),
            vm: job::vm_options(self.job),
            cache: job::cache_options(self.request),
            ready_timeout: self.ready_timeout(),
            is_on_node: true,
        };

        let startup = Startup {
            variables: &self.project.variables,
            idle_command: &kind.idle_command,
            ready: &self.request.ready_command,
        };
        dockerfile::build_warm(cluster, &inputs, startup).await
    }

    fn compose(&self, kind: &ComposeProject) -> Result<ComposeBuild, Failure> {
        Ok(ComposeBuild {
            name: self.template.to_owned(),
            project: Project {
                folder_name: kind.folder_name.clone(),
                working_folder: String::new(),
                files: kind.files.clone(),
                profiles: kind.profiles.clone(),
                variables: self.project.variables.clone(),
            },
            files: Arc::clone(&self.files),
            ready: self.request.ready_command.clone(),
            tiny: kernel(self.job.guest.as_ref())?,
            pull: self.pull(),
            vm: job::vm_options(self.job),
            cache: job::cache_options(self.request),
            ready_timeout: self.ready_timeout(),
        })
    }

    fn pull(&self) -> Pull {
        let logins = self.project.logins.clone().into_iter();
        let logins = logins.map(|(registry, login)| (registry, (login.user, login.password)));
        Pull {
            login: Login::ByRegistry(logins.collect()),
            ..pull(&self.job.mirrors, true)
        }
    }

    fn ready_timeout(&self) -> Duration {
        match self.project.ready_timeout_ms {
            0 => READY_TIMEOUT,
            stated => Duration::from_millis(stated),
        }
    }
}
