//! Changes the sources of a download when they fail, and decides when the download fails.

use std::{collections::BTreeSet, time::Duration};

use client::failure::chain;
use helpers::lazy_files::Served;
use tokio::time::sleep;

use super::{
    errors::{FetchError, FetchFailure},
    file::FileName,
    receive::{Fetch, PAUSE},
    source::{Candidates, Source},
    wanted::Sources,
};

/// How long to retry a file while no data arrives.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces [`TIMEOUT`] while the bucket asks to try again. This is the time that an operation has.
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
/// Replaces [`TIMEOUT`] for a bucket that has sent nothing yet. Its client has repeated each request.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(20);
/// Replaces [`TIMEOUT`] while no source is expected to work soon.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long running guests wait for the rest of a file whose holders are all offline. A host reboots in less.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(180);

impl Fetch<'_> {
    /// The sources to use now.
    pub(super) fn sources(&self) -> Vec<Source> {
        match self.upstream {
            Some(node)
                if !self.failed.lock().contains(&Source::Node(node))
                    && !self.storage.cluster.heartbeats.is_offline(node) =>
            {
                vec![Source::Node(node)]
            }
            _ => self.complete_sources(),
        }
    }

    /// Among the sources that have the whole file: the best kind that works, or else all.
    pub(super) fn complete_sources(&self) -> Vec<Source> {
        let candidates = self.candidates();
        let working = candidates.working(&self.failed.lock());
        working.unwrap_or_else(|| candidates.all())
    }

    fn candidates(&self) -> Candidates {
        Candidates::of(&self.storage.cluster, self.wanted.sources, self.wanted.file)
    }

    /// Waits for a request to `source`, and notes whether the source works.
    pub(super) async fn ask<T>(
        &self,
        source: Source,
        request: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        let answer = tokio::select! {
            answer = request => answer,
            () = self.until_replaced(source) => Err(FetchError::Offline),
        };

        match &answer {
            Ok(_) | Err(FetchError::Here(_)) => self.failed.lock().remove(&source),
            Err(_) => self.failed.lock().insert(source),
        };
        if let Source::Bucket(upload) = source
            && answer.as_ref().is_err_and(FetchError::is_damage)
        {
            self.storage
                .transfers
                .uploads
                .note_damaged(self.wanted, upload);
        }
        answer
    }

    /// Waits until `source` is an offline node, and another source works.
    async fn until_replaced(&self, source: Source) {
        loop {
            sleep(PAUSE).await;
            if let Source::Node(node) = source
                && self.storage.cluster.heartbeats.is_offline(node)
                && !self.sources().contains(&source)
            {
                return;
            }
        }
    }

    /// Waits before the sources are asked again. Returns an error if no data has arrived for too long. A file that is
    /// already in use is retried until its copies are damaged, given up or offline for long, because guests wait for its
    /// pages.
    pub(super) async fn pause_or_fail(
        &self,
        problems: &[(Source, FetchError)],
        served: Option<&Served>,
    ) -> Result<(), FetchFailure> {
        if self.has_alternative(problems) {
            return Ok(());
        }

        let file = self.wanted.file.relative();
        let problem = self.describe(problems);
        let has_failed_here = problems
            .iter()
            .any(|(_, error)| matches!(error, FetchError::Here(_)));
        let is_damaged = problems.iter().any(|(_, error)| error.is_damage());
        let silence = self.heard.lock().unwrap_or(self.begun).elapsed();

        if is_damaged
            && silence > SHORT_TIMEOUT
            && matches!(self.candidates().all()[..], [Source::Bucket(_)])
        {
            return Err(FetchFailure::DamagedInBucket { file, problem });
        }
        if served.is_some() && silence >= TIMEOUT && self.is_lost() {
            return Err(FetchFailure::Lost { file });
        }

        if served.is_some() && silence >= TIMEOUT && self.are_holders_gone() {
            return Err(FetchFailure::HoldersGone {
                file,
                seconds: OFFLINE_TIMEOUT.as_secs(),
                problem,
            });
        }

        if silence < self.timeout(problems, served) && !has_failed_here {
            tracing::debug!(file, problem, "trying again to fetch a file");
        } else if served.is_some() {
            tracing::warn!(
                file,
                problem,
                "no source provides the rest of a file that is already in use; VMs that read missing pages wait"
            );
            self.note_heard();
        } else {
            return Err(FetchFailure::NoSource { file, problem });
        }

        // Each attempt at a damaged object downloads it again.
        sleep(if is_damaged { SHORT_TIMEOUT } else { PAUSE }).await;
        Ok(())
    }

    /// True if the state lists no copy of the file any more, not even on an offline node.
    fn is_lost(&self) -> bool {
        let sharers = self
            .storage
            .cluster
            .state()
            .holders_of_shared_file(self.wanted.file.in_bucket());
        sharers.is_empty() && self.candidates().all().is_empty()
    }

    /// True if only nodes have the file, and the leader has missed all of them for [`OFFLINE_TIMEOUT`].
    fn are_holders_gone(&self) -> bool {
        let heartbeats = &self.storage.cluster.heartbeats;
        self.candidates()
            .all()
            .into_iter()
            .all(|source| match source {
                Source::Node(node) => heartbeats.is_offline_for(node, OFFLINE_TIMEOUT),
                Source::Bucket(_) => false,
            })
            && self.begun.elapsed() >= OFFLINE_TIMEOUT
    }

    /// True if there are sources to try in place of those with `problems`.
    fn has_alternative(&self, problems: &[(Source, FetchError)]) -> bool {
        let working = self.candidates().working(&self.failed.lock());
        !problems.is_empty()
            && working
                .is_some_and(|working| problems.iter().all(|(source, _)| !working.contains(source)))
    }

    fn timeout(&self, problems: &[(Source, FetchError)], served: Option<&Served>) -> Duration {
        if matches!(self.wanted.file, FileName::WorkingSet(_)) {
            return Duration::ZERO;
        }
        if served.is_none() && problems.iter().any(|(_, error)| error.is_busy()) {
            return BUSY_TIMEOUT;
        }

        let is_damaged = problems.iter().any(|(_, error)| error.is_damage());
        let is_move = matches!(self.wanted.sources, Sources::Node(_));
        let is_under_way = served.is_some() || self.heard.lock().is_some() && !is_damaged;
        let heartbeats = &self.storage.cluster.heartbeats;
        let sources = self.candidates().all();
        let may_return = sources
            .iter()
            .any(|source| matches!(source, Source::Node(node) if !heartbeats.is_away(*node)));
        let has_bucket = sources
            .iter()
            .any(|source| matches!(source, Source::Bucket(_)));

        if is_move || is_under_way || may_return {
            TIMEOUT
        } else if has_bucket && !is_damaged {
            BUCKET_TIMEOUT
        } else {
            SHORT_TIMEOUT
        }
    }

    fn describe(&self, problems: &[(Source, FetchError)]) -> String {
        if problems.is_empty() {
            return "no reachable node has it".to_owned();
        }

        let state = self.storage.cluster.state();
        let answers = problems.iter().map(|(source, error)| match source {
            Source::Node(node) => format!("node {}: {}", state.node_name(*node), chain(error)),
            Source::Bucket(_) => chain(error),
        });

        // A silent store can use up the time, so that nodes which have failed before are not asked again.
        let is_about_store = problems
            .iter()
            .all(|(source, _)| matches!(source, Source::Bucket(_)));
        let others = if is_about_store {
            self.candidates().all()
        } else {
            Default::default()
        };
        let others = others.into_iter().filter_map(|source| match source {
            Source::Node(node) => Some(format!(
                "node {} has it, but does not answer",
                state.node_name(node)
            )),
            Source::Bucket(_) => None,
        });
        Vec::from_iter(BTreeSet::from_iter(answers.chain(others))).join("; ")
    }
}
