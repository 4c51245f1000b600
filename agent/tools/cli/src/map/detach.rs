//! `map --detach`: hands a map over to the cluster.

use client::{change, failure::Failure, map::CALL_TIMEOUT, progress::Progress};
use proto::v1::StartMapRequest;
use ulid::Ulid;
use units::millis;

use super::input::inputs;
use crate::{args::map::MapArgs, context::Context, views::map::MapView};

/// Starts a map in the cluster, and prints its id.
pub(super) async fn start(context: &Context, args: MapArgs) -> Result<(), Failure> {
    if args.collect.is_some() {
        return Err(Failure::usage(
            "--collect cannot be used with --detach: this command does not wait for the files",
            "let the program print its result, or write its files to a --volume",
        ));
    }

    let inputs: Vec<Option<Vec<u8>>> = inputs(&args)?;
    let request = StartMapRequest {
        count: u32::try_from(inputs.len()).unwrap_or(u32::MAX),
        inputs: inputs.into_iter().flatten().map(Into::into).collect(),
        argv: args.argv().into_iter().map(Into::into).collect(),
        env: args.settings(),
        source: args.source,
        user: args.user,
        limit_ms: context.global.timeout.map_or(0, millis),
        retries: args.retries,
        parallel: args.parallel.unwrap_or(0),
        lease_ttl_ms: millis(args.lease),
        node: args.node,
        spread: args.spread,
        constraints: Some(args.constraints.into()),
        egress: args.policy.policy(),
        volumes: args.volumes.mounts,
        no_volumes: args.volumes.no_volumes,
        reduce: args.reduce.unwrap_or_default(),
        name: args.name,
        kept_for_ms: args.keep_for.map_or(0, millis),
        request_id: args
            .request_id
            .unwrap_or_else(|| Ulid::generate().to_string()),
    };

    let progress = Progress::spinner("starting the map in the cluster");
    let reach = context.reach_for(CALL_TIMEOUT)?;
    let started = change!(reach, maps.start_map, request)?;
    let map = MapView::from(started);
    drop(progress);

    if context.for_people() {
        context.say(&map.id)?;
        eprintln!("print its results: fpagent maps results {}", map.called());
        return Ok(());
    }
    context.data(&map)
}
