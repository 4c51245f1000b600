//! `fpagent log` and `fpagent diff`.

use client::{ask, failure::Failure, progress::Progress};
use proto::v1::{DiffRequest, GetHistoryRequest};
use serde_json::json;

use crate::{args::history::DiffArgs, context::Context, views::history::difference_text};

pub(super) async fn log(context: &Context, source: String) -> Result<(), Failure> {
    let history = ask!(
        context.reach()?,
        history.get_history,
        GetHistoryRequest {
            source: source.clone()
        }
    )?;
    if !context.for_people() {
        return context.data(&json!({"items": history.steps, "image": history.image}));
    }
    context.list(&history.steps)?;
    match &*history.image {
        "" => Ok(()),
        image => context.say(format_args!("from the image {image}")),
    }
}

pub(super) async fn diff(context: &Context, args: DiffArgs) -> Result<(), Failure> {
    let DiffArgs {
        first,
        mut second,
        path,
        patch,
    } = args;
    let path = path
        .or_else(|| second.take_if(|word| word.starts_with('/')))
        .unwrap_or_default();
    let (before, after) = match second {
        Some(second) => (first, second),
        None => (String::new(), first),
    };
    let request = DiffRequest {
        before,
        after,
        path,
        patch,
    };
    let progress = Progress::spinner("comparing");

    let reach = context.reach()?;
    let mut parts = reach
        .call(async |attempt| attempt.history().diff(request.clone()).await)
        .await?;
    while let Some(part) = parts.message().await? {
        let mut all = part.differences.into_iter();
        progress.aside(|| {
            if context.for_people() {
                all.try_for_each(|one| context.say(difference_text(&one)))
            } else {
                context.stream(all, difference_text)
            }
        })?;
    }
    Ok(())
}
