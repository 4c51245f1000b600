//! `fpagent events`: prints the events of the cluster.

use std::time::Duration;

use proto::v1::ReadEventsRequest;
use tokio::time::sleep;
use tonic::Request;

use crate::{
    args::{Format, event::EventsArgs},
    context::Context,
    views::event,
};
use client::{failure::Failure, retry::classify};

/// Pause before another agent is asked after a stream broke.
const PAUSE: Duration = Duration::from_millis(100);

/// Prints events. After a broken stream, continues with another agent from the last position.
pub(crate) async fn run(context: &Context, args: EventsArgs) -> Result<(), Failure> {
    let mut request = ReadEventsRequest {
        since: args.since,
        follow: args.follow,
        vm: args.vm,
        kinds: args.kinds,
    };
    let reach = context.reach()?;
    if context.for_people() {
        context.say(event::header(context.format() == Format::Wide))?;
    }

    loop {
        // With `-f` there is no deadline on the stream; the time limit applies only to its
        // beginning.
        let begun = reach.call(async |attempt| {
            let request = if args.follow {
                Request::new(request.clone())
            } else {
                attempt.request(request.clone())
            };
            attempt.events().read_events(request).await
        });
        let mut parts = begun.await.map_err(|failure| resume(failure, &request))?;

        loop {
            match parts.message().await {
                Ok(Some(part)) => {
                    let wide = context.format() == Format::Wide;
                    context.stream(part.events.into_iter(), |one| event::text(one, wide))?;
                    request.since = part.position;
                }
                Ok(None) => return Ok(()),
                Err(status) if classify(&status).is_transient() => break,
                Err(status) => return Err(resume(status.into(), &request)),
            }
        }
        sleep(PAUSE).await;
    }
}

/// Adds the position from which the user can continue later.
fn resume(failure: Failure, request: &ReadEventsRequest) -> Failure {
    if request.since.contains('.') && failure.reason != proto::v1::Reason::BadPosition {
        failure.and(&format!("to continue later: --since {}", request.since))
    } else {
        failure
    }
}
