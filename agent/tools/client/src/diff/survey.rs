//! A temporary fork, in which `fpguest` reads one side of a comparison. Its answers may be hostile.

use std::{
    collections::{BTreeSet, VecDeque},
    path::Path,
};

use bytes::Bytes;
use guest::temporary::Purpose;
use proto::v1::ForkRequest;
use tree::{Question, Reply, Request};

use super::{
    entry::Entry,
    program::{Program, garbled, with_fpguest},
};
use crate::{
    failure::Failure,
    map::lease::Lease,
    reach::Reach,
    throwaway::{self, Effects},
};

/// Limit for the number of records in an answer.
const MAX_RECORDS: usize = 1 << 20;

pub struct Survey {
    program: Program,
    /// The id of the fork.
    pub vm: String,
    /// The path of `fpguest` in the fork.
    pub fpguest: &'static str,
    /// The programs and listening ports, each after its kind.
    pub activity: BTreeSet<String>,
    /// The rest of the latest page of files.
    files: VecDeque<Bytes>,
}

impl Survey {
    /// Forks `source`, and stops the fork's programs. `fpguest` is for guests with an older agent.
    pub async fn begin(
        reach: &Reach,
        lease: &Lease<'_>,
        source: &str,
        fpguest: &Path,
    ) -> Result<Self, Failure> {
        // The programs run until the guest learns what the fork is for, and must change nothing outside the fork.
        let request = ForkRequest {
            no_volumes: true,
            ..throwaway::request("fpdiff", Purpose::Diff, source, Effects::default(), lease)
        };
        let vm = throwaway::fork(reach, request).await?;

        let frozen = with_fpguest(reach, &vm, fpguest, async |program| {
            Self::freeze(reach, &vm, program).await
        });
        Ok(frozen.await?.0)
    }

    async fn freeze(reach: &Reach, vm: &str, fpguest: &'static str) -> Result<Self, Failure> {
        let mut survey = Self {
            program: Program::survey(reach, vm, fpguest).await?,
            vm: vm.to_owned(),
            fpguest,
            activity: BTreeSet::new(),
            files: VecDeque::new(),
        };

        for record in survey.ask(Question::Freeze).await?.ok_or_else(garbled)? {
            survey
                .activity
                .insert(String::from_utf8_lossy(&record).into_owned());
        }
        Ok(survey)
    }

    /// Returns the records of the answer. `None` if they are too large to keep.
    pub async fn ask(&mut self, question: Question) -> Result<Option<Vec<Bytes>>, Failure> {
        let answer = match self.program.ask(&Request::Survey(question)).await? {
            Some(Reply::Bytes(answer)) => answer,
            Some(_) => return Err(garbled()),
            None => return Ok(None),
        };

        let records = answer
            .split(|byte| *byte == 0)
            .filter(|record| !record.is_empty());
        let records = records
            .take(MAX_RECORDS + 1)
            .map(|record| answer.slice_ref(record));
        Ok(Some(Vec::from_iter(records)).filter(|records| records.len() <= MAX_RECORDS))
    }

    /// Returns the next of the selected files.
    pub async fn next_file(&mut self) -> Result<Option<Entry>, Failure> {
        if self.files.is_empty() {
            self.files = self.ask(Question::Files).await?.ok_or_else(garbled)?.into();
        }
        let record = self.files.pop_front();
        record
            .map(|record| Entry::parse(&record).ok_or_else(garbled))
            .transpose()
    }
}

/// The two sides of a comparison.
pub struct Sides {
    pub old: Survey,
    pub new: Survey,
}

impl Sides {
    /// Like [`Survey::ask`], for both sides at once.
    pub async fn ask(&mut self, question: Question) -> Result<Option<[Vec<Bytes>; 2]>, Failure> {
        let (old, new) = tokio::try_join!(self.old.ask(question.clone()), self.new.ask(question))?;
        Ok(old.zip(new).map(Into::into))
    }
}
