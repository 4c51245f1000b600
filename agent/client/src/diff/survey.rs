//! A temporary fork, in which `fpguest survey` reads one side of a comparison. Its answers may be hostile.

use std::{
    collections::{BTreeSet, VecDeque},
    path::Path,
};

use bytes::Bytes;
use guest::temporary::{Purpose, SURVEY_PROTOCOL};
use proto::v1::ForkRequest;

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

/// Limit for an answer that is kept as a whole, bytes.
const MAX_ANSWER: usize = 32 << 20;

/// A request has records as its arguments, and records as its answer. Both end with an empty one.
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
            program: Program::start(reach, vm, &[fpguest, "survey", SURVEY_PROTOCOL], "").await?,
            vm: vm.to_owned(),
            fpguest,
            activity: BTreeSet::new(),
            files: VecDeque::new(),
        };

        for record in survey.ask("freeze", &[]).await?.ok_or_else(garbled)? {
            survey
                .activity
                .insert(String::from_utf8_lossy(&record).into_owned());
        }
        Ok(survey)
    }

    /// Sends a request. Its answer must be read to the end with [`Self::record`].
    pub async fn request(&self, name: &str, arguments: &[Vec<u8>]) {
        let mut records = vec![name.as_bytes()];
        records.extend(arguments.iter().map(Vec::as_slice));
        records.push(b"\0");
        self.program.write(&records.join(&0)).await;
    }

    /// Returns the next record of an answer, or `None` at its end.
    pub async fn record(&mut self) -> Result<Option<Bytes>, Failure> {
        let record = self.program.read_record().await?;
        Ok((!record.is_empty()).then_some(record))
    }

    /// Sends a request, and returns its answer. `None` if that is too large to keep.
    pub async fn ask(
        &mut self,
        name: &str,
        arguments: &[Vec<u8>],
    ) -> Result<Option<Vec<Bytes>>, Failure> {
        self.request(name, arguments).await;

        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some(record) = self.record().await? {
            bytes += record.len() + size_of::<Bytes>();
            if bytes <= MAX_ANSWER {
                records.push(record);
            }
        }
        Ok((bytes <= MAX_ANSWER).then_some(records))
    }

    /// Returns the next of the selected files.
    pub async fn next_file(&mut self) -> Result<Option<Entry>, Failure> {
        if self.files.is_empty() {
            self.files = self.ask("files", &[]).await?.ok_or_else(garbled)?.into();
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
    pub async fn ask(
        &mut self,
        name: &str,
        arguments: &[Vec<u8>],
    ) -> Result<Option<[Vec<Bytes>; 2]>, Failure> {
        let (old, new) =
            tokio::try_join!(self.old.ask(name, arguments), self.new.ask(name, arguments))?;
        Ok(old.zip(new).map(Into::into))
    }
}
