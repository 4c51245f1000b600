//! `fpagent maps`: maps that run in the cluster, without a client.

use std::time::Duration;

use proto::v1::{CancelMapRequest, DeleteMapRequest, GetMapRequest, Map, MapState, ReadMapRequest};
use tokio::time::sleep;
use tonic::Request;

use crate::{
    args::map::MapsCommand,
    context::Context,
    map::shown::{Shown, ended_with, items_failed},
    views::map::MapView,
};
use client::{ask, change, failure::Failure, reach::Reach, retry::classify};

/// Pause before another agent is asked after a stream broke.
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn run(context: &Context, command: MapsCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        MapsCommand::Ls => {
            let listed = reach.call(async |attempt| attempt.list_maps::<MapView>().await);
            context.list(&listed.await?)
        }
        MapsCommand::Show { map } => context.show(&MapView::from(get(&reach, map).await?)),
        MapsCommand::Results { map } => results(context, &reach, map).await,
        MapsCommand::Wait { map } => wait(context, &reach, map).await,
        MapsCommand::Cancel { map, change } => {
            let request = CancelMapRequest {
                map,
                request_id: change.id(),
            };
            let cancelled = change!(reach, maps.cancel_map, request)?;
            context.one(MapView::from(cancelled))
        }
        MapsCommand::Rm {
            maps,
            force,
            change,
        } => {
            for (index, map) in maps.iter().enumerate() {
                let request = DeleteMapRequest {
                    map: map.clone(),
                    force,
                    request_id: change.id_of(index, maps.len()),
                };
                change!(reach, maps.delete_map, request)?;
                if context.for_people() {
                    context.say(format_args!("{map} deleted"))?;
                }
            }
            Ok(())
        }
    }
}

async fn get(reach: &Reach, map: String) -> Result<Map, Failure> {
    let request = GetMapRequest { map };
    ask!(reach, maps.get_map, request.clone())
}

/// Prints the results of a map from the first on, and returns the exit code that `map` would have.
async fn results(context: &Context, reach: &Reach, map: String) -> Result<(), Failure> {
    let found = get(reach, map).await?;
    let shown = Shown::new(context, u64::from(found.count));
    let request = ReadMapRequest {
        map: found.id,
        ..ReadMapRequest::default()
    };
    let ended = follow(reach, request, |result| shown.show(result)).await?;
    went_well(&ended)?;
    shown.tell(took(&ended))?;
    match ended.reduced {
        Some(reduced) => shown.show_reduced(reduced),
        None => Ok(()),
    }
}

/// Waits for the end of a map, and returns the exit code that `map` would have.
async fn wait(context: &Context, reach: &Reach, map: String) -> Result<(), Failure> {
    let request = ReadMapRequest {
        map,
        only_end: true,
        ..ReadMapRequest::default()
    };
    let ended = follow(reach, request, |_| Ok(())).await?;
    context.one(MapView::from(ended.clone()))?;
    went_well(&ended)?;
    if ended.failed > 0 {
        let failed = ended.failed as usize;
        let count = ended.count as usize;
        return Err(items_failed(failed, count, &ended.first_failure));
    }
    ended_with(ended.reduced.and_then(|one| one.exit_code).unwrap_or(0))
}

fn went_well(map: &Map) -> Result<(), Failure> {
    let called = match map.name.as_str() {
        "" => &map.id,
        name => name,
    };
    match map.state() {
        MapState::Cancelled => {
            let message = format!("map {called} was cancelled");
            Err(Failure::refused(message, ""))
        }
        MapState::Failed => {
            let message = format!("map {called} failed: {}", map.reason);
            Err(Failure::refused(message, ""))
        }
        MapState::Unspecified | MapState::Running | MapState::Finished => Ok(()),
    }
}

/// Returns the time from the creation of the map to its end.
fn took(map: &Map) -> Duration {
    let took = map.ended_at.map_or(0, epoch_millis) - map.created_at.map_or(0, epoch_millis);
    Duration::from_millis(u64::try_from(took).unwrap_or_default())
}

fn epoch_millis(time: prost_types::Timestamp) -> i64 {
    time.seconds * 1_000 + i64::from(time.nanos) / 1_000_000
}

/// Reads results until the map has ended. After a broken stream, continues with another agent from
/// the last position.
async fn follow(
    reach: &Reach,
    mut request: ReadMapRequest,
    show: impl Fn(proto::v1::MapResult) -> Result<(), Failure>,
) -> Result<Map, Failure> {
    loop {
        // No deadline: the map may run for any time.
        let begun = reach.call(async |attempt| {
            let request = Request::new(request.clone());
            attempt.maps().read_map(request).await
        });
        let mut parts = begun.await?;

        loop {
            match parts.message().await {
                Ok(Some(part)) => {
                    part.results.into_iter().try_for_each(&show)?;
                    request.position = part.position;
                    if let Some(ended) = part.ended {
                        return Ok(ended);
                    }
                }
                Ok(None) => break,
                Err(status) if classify(&status).is_transient() => break,
                Err(status) => return Err(status.into()),
            }
        }
        sleep(PAUSE).await;
    }
}
