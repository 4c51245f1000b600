//! `fpagent template`: tags of templates, and the builds on nodes.

use std::time::Duration;

use client::{ask, change, failure::Failure, reach::Reach};
use proto::v1::{CancelBuildRequest, ListBuildsRequest, ReadBuildRequest, Snapshot};
use serde_json::json;

use crate::{
    args::template::TemplateCommand,
    context::Context,
    views::template::{BuildView, TagView},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(context: &Context, command: TemplateCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        TemplateCommand::Ls => {
            let snapshots: Vec<Snapshot> = reach
                .call(async |attempt| attempt.list_snapshots().await)
                .await?;
            let mut tags: Vec<_> = snapshots.iter().flat_map(TagView::all_of).collect();
            tags.sort_by(|a, b| (&a.name, &a.tag).cmp(&(&b.name, &b.tag)));
            context.list(&tags)
        }
        TemplateCommand::Tag { snapshot, tag } => {
            let (name, tag) = domain::split_tag(&tag);
            let tagged = change!(
                reach,
                templates.tag_template,
                TagTemplateRequest {
                    snapshot: snapshot,
                    template: name.into(),
                    tags: vec![tag.into()]
                }
            )?;
            context.list(&TagView::all_of(&tagged).collect::<Vec<_>>())
        }
        TemplateCommand::Rm { template } => {
            let (owner, rest) = template.split_once('/').unwrap_or(("", &template));
            let (name, tags) = rest
                .split_once(':')
                .map_or((rest, vec![]), |(name, tag)| (name, vec![tag.into()]));
            change!(
                reach,
                templates.delete_template,
                DeleteTemplateRequest {
                    template: name.into(),
                    tags: tags,
                    owner: owner.into()
                }
            )?;
            if context.for_people() {
                context.say(format_args!("{template} deleted"))
            } else {
                context.data(&json!({ "name": template, "deleted": true }))
            }
        }

        TemplateCommand::Builds => {
            let builds = ask!(reach, templates.list_builds, ListBuildsRequest {})?.builds;
            context.list(&builds.into_iter().map(BuildView::from).collect::<Vec<_>>())
        }
        TemplateCommand::Logs { build, follow } => logs(context, &reach, build, follow).await,
        TemplateCommand::Cancel { build } => context.one(BuildView::from(ask!(
            reach,
            templates.cancel_build,
            CancelBuildRequest {
                build: build.clone()
            }
        )?)),
    }
}

async fn logs(
    context: &Context,
    reach: &Reach,
    build: String,
    follow: bool,
) -> Result<(), Failure> {
    let mut request = ReadBuildRequest {
        build,
        ..ReadBuildRequest::default()
    };
    loop {
        let read = ask!(reach, templates.read_build, request.clone())?;
        let build = read.build.unwrap_or_default();
        request.build = build.id;
        request.offset += read.lines.len() as u32;

        let lines = read
            .lines
            .iter()
            .map(|line| json!({"time": line.time.map(|at| at.to_string()), "text": line.text}));
        context.stream(lines, |line| {
            line["text"].as_str().unwrap_or_default().to_owned()
        })?;

        if !read.lines.is_empty() {
            continue;
        }
        if !follow || build.ended_at.is_some() {
            return match (&*build.error, &*read.log_problem) {
                ("", "") => Ok(()),
                ("", problem) => Err(Failure::refused(
                    format!("cannot read the log: {problem}"),
                    "",
                )),
                (error, _) => Err(Failure::refused(error, "")),
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
