//! The sandbox service: commands and files for E2B's clients, see [`fp_guest::sandbox`].
//!
//! Its state is in the guest, so commands and watchers continue in forks, after a suspension, and through any node.

mod account;
mod commands;
mod entries;
mod environment;
mod errors;
mod files;
mod follow;
mod history;
mod metrics;
mod moves;
mod output;
mod talk;
mod unconfirmed;
mod watch;

use std::{io, os::unix::ffi::OsStringExt as _, sync::Arc};

use fp_guest::{
    channel::{link::Stream, message::Exec},
    sandbox::{Call, Failure, Frame, PayloadKind, What},
};
use serde_json::{Value, json};

use self::{
    account::Account,
    commands::Commands,
    history::{History, Identities},
    talk::Talk,
    watch::Watchers,
};
use super::{runner::Offload, steps::Step};

/// What outlives a call.
#[derive(Debug, Default)]
pub struct Service {
    commands: Commands,
    watchers: Watchers,
    history: History,
}

impl Service {
    /// Answers one call.
    pub async fn answer(&self, stream: Stream, identities: Identities, step: Option<Arc<Step>>) {
        let offload = Offload::new(identities.clone());
        self.history.record(identities);
        let mut talk = Talk::new(stream);
        let outcome = self.carry_out(&mut talk, &offload, step).await;
        talk.finish(outcome).await;
    }

    async fn carry_out(
        &self,
        talk: &mut Talk,
        offload: &Offload,
        step: Option<Arc<Step>>,
    ) -> Result<(), Failure> {
        let Call {
            user,
            what,
            confirms,
        } = serde_json::from_slice(&talk.next().await?.1).map_err(io::Error::from)?;
        let account = Account::find(&user)?;

        let answer = match what {
            What::Start(start) => {
                let output = self.commands.start(account, start, offload, step).await?;
                return Ok(output.follow(talk, confirms).await?);
            }
            What::Connect { process } => {
                let output = self.commands.find_output(&process).await?;
                return Ok(output.follow(talk, confirms).await?);
            }
            What::List {} => self.commands.list(),
            What::Update { process, pty } => empty(self.commands.find(&process)?.resize(pty))?,
            What::SendSignal { process, signal } => {
                empty(self.commands.find(&process)?.signal(&signal))?
            }
            What::CloseStdin { process } => {
                empty(self.commands.find(&process)?.close_input().await)?
            }
            What::StepOf { process } => json!(self.commands.find(&process)?.step),
            What::Input { process } => empty(self.commands.find(&process)?.feed(talk).await)?,

            What::Stat(place) => {
                offload
                    .run(move || entries::stat(&account.path(&place.path)))
                    .await?
            }
            What::ListDir(place) => {
                blocking(move || entries::list(&account.path(&place.path), place.depth)).await?
            }
            What::MakeDir(place) => {
                offload
                    .run(move || files::make_folder(&account, &account.path(&place.path)))
                    .await?
            }
            What::Remove(place) => {
                empty(blocking(move || files::remove(&account, &place.path)).await)?
            }
            What::Move {
                source,
                destination,
            } => {
                offload
                    .run(move || moves::rename(&account, &source, &destination))
                    .await?
            }
            What::Read { path, range } => {
                return Ok(files::read(&account.path(&path), range, talk, offload).await?);
            }
            What::Write {
                path,
                metadata,
                takes_more,
            } => {
                let upload = Arc::new(files::Upload { account, metadata });
                let written = upload.write(&path, talk, offload).await?;
                if takes_more {
                    talk.tell(&written).await?;
                    return Ok(upload.write_more(talk, offload).await?);
                }
                written
            }
            What::Compose {
                sources,
                destination,
            } => blocking(move || files::compose(&account, &sources, &destination)).await?,

            What::WatchDir(place) => {
                return Ok(watch::follow(&account, place, talk, offload).await?);
            }
            What::CreateWatcher(place) => self.watchers.create(&account, place, offload).await?,
            What::GetWatcherEvents { watcher_id } => self.watchers.events(&watcher_id)?,
            What::RemoveWatcher { watcher_id } => empty(self.watchers.remove(&watcher_id))?,

            What::Environment { about } => json!(environment::list(about)?),
            What::SetEnvironment(variables) => empty(environment::add(variables))?,
            What::Metrics => return self.report_metrics(talk).await,
            What::Sync => empty(
                blocking(|| {
                    rustix::fs::sync();
                    Ok(())
                })
                .await,
            )?,
        };
        Ok(talk.tell(&answer).await?)
    }

    /// Sends the current metrics, and then the samples of the period with which the caller answers.
    async fn report_metrics(&self, talk: &mut Talk) -> Result<(), Failure> {
        talk.tell(&json!(metrics::measure().await?)).await?;
        let period = serde_json::from_slice(&talk.next().await?.1).map_err(io::Error::from)?;
        let samples = Frame::json(PayloadKind::Message, &self.history.within(&period))?;
        Ok(talk.send(&samples).await?)
    }
}

/// Gives a program the user, the directory and the variables of the sandbox's commands, unless it has its own.
pub fn run_like_command(program: &mut Exec) -> io::Result<()> {
    let account =
        Account::find(&program.user).map_err(|failure| io::Error::other(format!("{failure:?}")))?;
    if program.cwd.is_empty() {
        program.cwd = account.working_directory("").into_os_string().into_vec();
    }
    program.user = account.name;

    let shared = environment::load()?.into_iter();
    program.env.splice(
        ..0,
        shared.map(|(name, value)| format!("{name}={value}").into()),
    );
    Ok(())
}

fn empty(outcome: io::Result<()>) -> io::Result<Value> {
    outcome.map(|()| json!({}))
}

/// Runs slow work on another thread: the agent has only one for all of its streams.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
