//! `fpagent store`, apart from `set` and `restore`, which are in the crate `setup`.

use std::{collections::BTreeSet, time::Duration};

use client::{
    ask, change,
    failure::{Failure, FailureKind, reason_of},
    progress::Progress,
    reach::Reach,
    retry::{CallFailure, classify},
};
use proto::v1::{
    CheckStoreRequest, GetStoreRequest, Reason, SecondCopies, SetSecondCopiesRequest, Store,
    StoreCheck, SyncStoreRequest, UnsetStoreRequest,
};
use tokio::time::timeout;
use tonic::Streaming;

use crate::{
    args::{
        Change,
        store::{CopyScope, StoreCommand},
    },
    client_only::needs_host,
    context::Context,
    output::printable,
    views::store::{StoreView, check_lines},
};

/// Default time limit of `store sync`.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) async fn run(context: &Context, command: StoreCommand) -> Result<(), Failure> {
    match command {
        StoreCommand::Set(_) => Err(needs_host("`fpagent store set`")),
        StoreCommand::Show => print(context, get(&context.reach()?).await?),
        StoreCommand::Sync => sync(context).await,
        StoreCommand::Check { read_data, repair } => {
            check(context, CheckStoreRequest { read_data, repair }).await
        }
        StoreCommand::Restore(_) => Err(needs_host("`fpagent store restore`")),
        StoreCommand::Unset { force, change } => unset(context, force, change).await,
        StoreCommand::Copies { scope, change } => copies(context, scope, change).await,
    }
}

pub async fn get(reach: &Reach) -> Result<Store, Failure> {
    ask!(reach, store.get_store, GetStoreRequest {})
}

pub fn print(context: &Context, store: Store) -> Result<(), Failure> {
    let view = StoreView::from(store);
    if context.for_people() {
        context.lines(&view.lines())
    } else {
        context.data(&view)
    }
}

async fn sync(context: &Context) -> Result<(), Failure> {
    let reach = context.reach()?;
    let limit = context.global.timeout.unwrap_or(SYNC_TIMEOUT);
    timeout(limit, follow_sync(context, &reach))
        .await
        .map_err(|_| unfinished(limit, "the uploads continue: see `fpagent store show`"))??;

    print(context, get(&reach).await?)
}

async fn follow_sync(context: &Context, reach: &Reach) -> Result<(), Failure> {
    let progress = Progress::flow("uploading");
    let mut answers = ask!(reach, store.sync_store, SyncStoreRequest {})?;
    let mut total_bytes = 0;
    let mut printed = BTreeSet::new();

    loop {
        let Some(sync) = next(&mut answers).await? else {
            answers = ask!(
                reconnect(context).await?,
                store.sync_store,
                SyncStoreRequest {}
            )?;
            continue;
        };
        if sync.done {
            return Ok(());
        }

        total_bytes = sync.waiting_bytes.max(total_bytes);
        let step = match sync.waiting_objects {
            0 => "the backup,".to_owned(),
            count => format!("images and snapshots, {count} left,"),
        };
        progress.at_of(total_bytes - sync.waiting_bytes, total_bytes, step);

        for problem in sync.problems {
            if printed.insert(problem.clone()) {
                progress.aside(|| eprintln!("{}; it keeps trying", printable(&problem)));
            }
        }
    }
}

async fn check(context: &Context, request: CheckStoreRequest) -> Result<(), Failure> {
    let reach = context.reach()?;
    let limit = context.global.timeout.unwrap_or(Duration::MAX);
    let check = timeout(limit, follow_check(context, &reach, request))
        .await
        .map_err(|_| unfinished(limit, "use a longer --timeout"))??;

    if context.for_people() {
        context.lines(&check_lines(&check))?;
    } else {
        context.data(&check)?;
    }

    if check.problem_count <= check.repaired {
        return Ok(());
    }
    let hint = "put the objects back, or use --repair to upload again what nodes still have";
    Err(Failure::refused(
        "data is missing or damaged in the store",
        hint,
    ))
}

async fn follow_check(
    context: &Context,
    reach: &Reach,
    request: CheckStoreRequest,
) -> Result<StoreCheck, Failure> {
    let progress = Progress::spinner("listing the store");
    let mut answers = ask!(reach, store.check_store, request)?;

    loop {
        let Some(check) = next(&mut answers).await? else {
            answers = ask!(reconnect(context).await?, store.check_store, request)?;
            continue;
        };
        if check.done {
            return Ok(check);
        }
        progress.say(format!(
            "checked {} of {} files",
            check.files, check.total_files
        ));
    }
}

/// Returns the next message of a stream that is not done yet, or `None` if a restart or an election has ended the stream.
async fn next<T>(answers: &mut Streaming<T>) -> Result<Option<T>, Failure> {
    match answers.message().await {
        Err(status)
            if classify(&status) == CallFailure::Broken
                || reason_of(&status) == Reason::NoQuorum =>
        {
            Ok(None)
        }
        answer => Ok(answer?),
    }
}

async fn reconnect(context: &Context) -> Result<Reach, Failure> {
    tokio::time::sleep(Duration::from_millis(250)).await;
    Ok(context.reach()?.retrying_for(context.global.timeout()))
}

fn unfinished(limit: Duration, hint: &str) -> Failure {
    Failure::new(
        FailureKind::TimedOut,
        format!("not finished within {limit:?}"),
        hint,
    )
}

async fn unset(context: &Context, force: bool, change: Change) -> Result<(), Failure> {
    let request = UnsetStoreRequest {
        force,
        request_id: change.id(),
    };
    print(
        context,
        change!(context.reach()?, store.unset_store, request)?,
    )
}

async fn copies(context: &Context, scope: CopyScope, change: Change) -> Result<(), Failure> {
    let second_copies = match scope {
        CopyScope::Off => SecondCopies::Off,
        CopyScope::Sandboxes => SecondCopies::Sandboxes,
        CopyScope::All => SecondCopies::All,
    };
    let request = SetSecondCopiesRequest {
        second_copies: second_copies.into(),
        request_id: change.id(),
    };
    print(
        context,
        change!(context.reach()?, store.set_second_copies, request)?,
    )
}
