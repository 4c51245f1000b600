//! Runs the collector's decisions against uploads, deletions, backups, crashes, restores and several leaders at once.
//! Every step of an agent may be delayed for any time, as those of a deposed leader are.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::{
    collection::vec,
    prelude::*,
    strategy::ValueTree as _,
    test_runner::{RngSeed, TestRunner},
};

use super::*;

const KEEP: Millis = 100;
const LEADERS: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// Imports an image, or deletes it.
    Toggle(u8),
    BeginUpload(u8),
    /// Writes the object of an upload under way, or finishes the upload.
    ContinueUpload(usize),
    AbandonUploads,
    LoseUpload(u8),
    /// A leader takes some steps.
    Lead(usize, usize),
    Crash(usize),
    Wait(Millis),
    SaveState,
    RestoreState,
    SetAgain,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        20 => (0..3u8).prop_map(Event::Toggle),
        30 => (0..3u8).prop_map(Event::BeginUpload),
        60 => (0..4usize).prop_map(Event::ContinueUpload),
        3 => Just(Event::AbandonUploads),
        6 => (0..3u8).prop_map(Event::LoseUpload),
        30 => (4..12usize).prop_map(|steps| Event::Lead(LEADERS - 1, steps)),
        90 => (0..LEADERS, 1..6usize).prop_map(|(leader, steps)| Event::Lead(leader, steps)),
        6 => (0..LEADERS).prop_map(Event::Crash),
        10 => (0..KEEP).prop_map(Event::Wait),
        2 => Just(Event::SaveState),
        1 => Just(Event::RestoreState),
        1 => Just(Event::SetAgain),
    ]
}

/// A broken rule, which the simulation must notice.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Flaw {
    IgnoresOpenUploads,
    IgnoresOpenBackup,
    SkipsUnreadableBackups,
    ListsAfterBarrier,
    AdoptsNoBackups,
    TrustsRestoredState,
}

/// The next request of a leader.
#[derive(Default)]
enum Step {
    #[default]
    Start,
    Adopt(UploadIds, BTreeMap<BackupId, u64>),
    Begin,
    Write(BackupId, Box<State>),
    Finish(BackupId),
    Expire,
    List,
    Barrier,
    Decide(Bucket),
    Delete(BucketIds),
}

#[derive(Default)]
struct Leader {
    owner: u128,
    collector: Collector,
    step: Step,
}

struct Uploader {
    file: BucketFile,
    id: UploadId,
    has_written: bool,
}

struct Simulation {
    world: World,
    /// The objects in the bucket.
    uploads: BTreeSet<UploadId>,
    backups: BTreeMap<BackupId, State>,
    /// The backups that a state has kept and not expired, also if the present state does not know them.
    promised: BTreeSet<BackupId>,
    leaders: [Leader; LEADERS],
    uploaders: VecDeque<Uploader>,
    saved: Option<State>,
    flaw: Option<Flaw>,
    /// The first loss of something that was needed.
    loss: Option<String>,
}

fn file(number: u8) -> BucketFile {
    BucketFile::Image([10 + number; 32])
}

impl Simulation {
    fn new() -> Self {
        let mut simulation = Self {
            world: World::new(),
            uploads: BTreeSet::new(),
            backups: BTreeMap::new(),
            promised: BTreeSet::new(),
            leaders: Default::default(),
            uploaders: VecDeque::new(),
            saved: None,
            flaw: None,
            loss: None,
        };
        for node in [1, 2] {
            let capacity = Capacity {
                newest_version: version::NEWEST,
                features: features::supported().clone(),
                ..capacity()
            };
            simulation.world.report_capacity(node, capacity);
        }
        simulation.send(Migrate::CURRENT);
        while let Some(upgrade) = simulation.world.state.next_upgrade() {
            simulation.send(upgrade);
        }
        simulation.set_bucket();
        simulation
    }

    fn run(events: Vec<Event>, flaw: Option<Flaw>) -> Self {
        let mut simulation = Self {
            flaw,
            ..Self::new()
        };
        for event in events {
            simulation.handle(event);
        }
        check(&simulation.world.state).unwrap();
        simulation
    }

    /// Is faster than [`World::ok`], which checks all invariants each time.
    fn send(&mut self, command: impl Into<Command>) {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: self.world.now,
            command: command.into(),
        };
        apply(&mut self.world.state, &proposal).unwrap();
    }

    fn set_bucket(&mut self) {
        let settings = BucketSettings {
            location: BucketLocation::default(),
            sealed_secrets: Vec::new(),
            key_id: String::new(),
            owner: self.world.id() << 64,
            is_read_only: false,
            backup_every: 1,
            keep_backups: KEEP,
        };
        self.send(SetBucket { settings });
    }

    fn bucket(&self) -> Bucket {
        self.world.state.bucket.clone().unwrap()
    }

    fn handle(&mut self, event: Event) {
        self.world.now += 1;
        match event {
            Event::Toggle(number) => self.toggle(number),
            Event::BeginUpload(number) => self.begin_upload(file(number)),
            Event::ContinueUpload(index) => self.continue_upload(index),
            Event::AbandonUploads => {
                let uploads = self
                    .bucket()
                    .uploads
                    .iter()
                    .map(|(file, open)| (*file, open.id))
                    .collect();
                self.send(AbandonUploads { uploads });
            }
            Event::LoseUpload(number) => {
                let lost = self
                    .bucket()
                    .files
                    .get(&file(number))
                    .map(|uploaded| (file(number), uploaded.id));
                self.send(LoseUploads {
                    uploads: lost.into_iter().collect(),
                });
            }
            Event::Lead(leader, steps) => (0..steps).for_each(|_| self.lead(leader)),
            Event::Crash(leader) => self.leaders[leader] = Leader::default(),
            Event::Wait(time) => self.world.now += time,
            Event::SaveState => self.saved = Some(self.world.state.clone()),
            Event::RestoreState => self.restore(),
            Event::SetAgain => {
                self.send(UnsetBucket { force: true });
                self.set_bucket();
            }
        }
        self.check_safety();
    }

    fn toggle(&mut self, number: u8) {
        let name = format!("image{number}");
        if self
            .world
            .state
            .images
            .values()
            .any(|image| image.name == name)
        {
            self.send(DeleteImage { image: name });
        } else {
            let kernel = Some(Blob {
                sha256: [10 + number; 32],
                size_bytes: 1,
            });
            let import = ImportImage {
                kernel,
                ..self.world.image(&name)
            };
            self.send(import);
        }
    }

    fn begin_upload(&mut self, file: BucketFile) {
        let id = UploadId(self.world.id());
        self.send(BeginUploads {
            node: 1,
            uploads: [(file, id)].into(),
        });
        if self.bucket().uploads.contains_key(&file) {
            self.uploaders.push_front(Uploader {
                file,
                id,
                has_written: false,
            });
        }
    }

    fn continue_upload(&mut self, index: usize) {
        let Some(uploader) = self.uploaders.remove(index) else {
            return;
        };

        if uploader.has_written {
            let files = [(
                uploader.file,
                Uploaded {
                    id: uploader.id,
                    stored_bytes: 1,
                },
            )]
            .into();
            self.send(FinishUploads {
                files,
                objects: Vec::new(),
            });
        } else {
            self.uploads.insert(uploader.id);
            self.uploaders.push_front(Uploader {
                has_written: true,
                ..uploader
            });
        }
    }

    /// A restore requires that the leaders were stopped.
    fn restore(&mut self) {
        if let Some(mut state) = self.saved.clone() {
            state.restore_backup(self.world.now, Users::Keep);
            state.inherit_bucket(self.world.id());
            self.world.state = state;
            self.leaders = Default::default();
        }
    }

    fn lead(&mut self, index: usize) {
        let mut leader = std::mem::take(&mut self.leaders[index]);
        // The last one deletes without a backup of its own, as in a full bucket or a repair.
        if index == LEADERS - 1 && matches!(leader.step, Step::Begin) {
            leader.step = Step::Expire;
        }
        leader.step = self.take_step(&mut leader);
        self.leaders[index] = leader;
        self.check_safety();
    }

    fn take_step(&mut self, leader: &mut Leader) -> Step {
        let bucket = self.bucket();
        let owner = leader.owner;

        match std::mem::take(&mut leader.step) {
            // These steps read the state, and so notice other settings.
            Step::Start | Step::Begin | Step::Expire | Step::Barrier
                if owner != bucket.settings.owner =>
            {
                *leader = Leader {
                    owner: bucket.settings.owner,
                    ..Leader::default()
                };
                Step::Start
            }
            Step::Start if !bucket.backups.is_adopted => Step::Adopt(
                self.missing(&self.world.state),
                self.backups.keys().map(|id| (*id, 1)).collect(),
            ),
            Step::Adopt(mut uploads, mut found) => {
                match self.flaw {
                    Some(Flaw::AdoptsNoBackups) => found.clear(),
                    Some(Flaw::TrustsRestoredState) => uploads.clear(),
                    _ => {}
                }
                self.send(LoseUploads { uploads });
                self.send(AdoptBackups { owner, found });
                Step::Start
            }
            Step::Start => {
                leader.collector.note_state(&bucket);
                self.send(ReleaseFiles);
                Step::Begin
            }
            Step::Begin => self.begin_backup(&bucket),
            Step::Write(id, state) => {
                self.backups.insert(id, *state);
                Step::Finish(id)
            }
            Step::Finish(id) => {
                self.send(FinishBackup {
                    owner,
                    id,
                    stored_bytes: 1,
                });
                if self
                    .bucket()
                    .backups
                    .kept
                    .get(&id)
                    .is_some_and(|kept| !kept.is_inherited)
                {
                    self.promised.insert(id);
                }
                Step::Expire
            }
            Step::Expire => {
                let ids = bucket.backups.expired(self.world.now, KEEP);
                self.promised.retain(|id| !ids.contains(id));
                self.send(ExpireBackups { owner, ids });
                Step::List
            }
            Step::List => {
                leader.collector.seen.backups.extend(self.backups.keys());
                leader.collector.seen.uploads.extend(&self.uploads);
                Step::Barrier
            }
            Step::Barrier => Step::Decide(bucket),
            Step::Decide(bucket) => self.decide(&mut leader.collector, bucket),
            Step::Delete(garbage) => self.delete_one(&mut leader.collector.seen, garbage),
        }
    }

    fn begin_backup(&mut self, bucket: &Bucket) -> Step {
        let newest = bucket
            .backups
            .newest()
            .and_then(|(id, _)| self.backups.get(&id));
        if newest.is_some_and(|saved| self.world.state.is_backed_up_by(saved)) {
            return Step::Expire;
        }

        let id = bucket.backups.next_id(self.world.now, self.world.id());
        self.send(BeginBackup {
            owner: bucket.settings.owner,
            id,
        });
        Step::Write(id, self.world.state.clone().into())
    }

    fn decide(&self, collector: &mut Collector, mut bucket: Bucket) -> Step {
        let can_read = !self.world.now.is_multiple_of(5);
        for id in collector.unread(&bucket) {
            if can_read && let Some(state) = self.backups.get(&id) {
                collector.note_backup(id, state);
            } else if self.flaw == Some(Flaw::SkipsUnreadableBackups) {
                collector.note_backup(id, &State::new());
            }
        }

        match self.flaw {
            Some(Flaw::IgnoresOpenUploads) => bucket.uploads = Default::default(),
            Some(Flaw::IgnoresOpenBackup) => bucket.backups.held = Default::default(),
            Some(Flaw::ListsAfterBarrier) => collector.seen.uploads.extend(&self.uploads),
            _ => {}
        }
        collector.garbage(&bucket).map_or(Step::Start, Step::Delete)
    }

    fn delete_one(&mut self, seen: &mut BucketIds, mut garbage: BucketIds) -> Step {
        if let Some(id) = garbage.backups.pop_first() {
            self.backups.remove(&id);
            seen.backups.remove(&id);
        } else if let Some(id) = garbage.uploads.pop_first() {
            self.uploads.remove(&id);
            seen.uploads.remove(&id);
        } else {
            return Step::Start;
        }
        Step::Delete(garbage)
    }

    fn missing(&self, state: &State) -> UploadIds {
        let files = state.bucket.iter().flat_map(|bucket| bucket.files.iter());
        files
            .map(|(file, uploaded)| (*file, uploaded.id))
            .filter(|(_, id)| !self.uploads.contains(id))
            .collect()
    }

    fn check_safety(&mut self) {
        if !self.missing(&self.world.state).is_empty() && self.bucket().backups.is_adopted {
            self.loss.get_or_insert("the state lacks files".to_owned());
        }
        for id in &self.promised {
            if self
                .backups
                .get(id)
                .is_none_or(|state| !self.missing(state).is_empty())
            {
                self.loss
                    .get_or_insert(format!("the backup {id} is gone or lacks files"));
            }
        }
    }

    /// Lets one leader work for long enough that all but the newest backup expire.
    fn settle(&mut self) {
        for _ in 0..6 {
            self.world.now += KEEP + 1;
            self.lead(0);
            while !matches!(self.leaders[0].step, Step::Start) {
                self.lead(0);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_collector_deletes_all_garbage_and_nothing_else(events in vec(event(), 0..500)) {
        let mut simulation = Simulation::run(events, None);

        for image in simulation.world.state.clone().images.values() {
            simulation.send(DeleteImage { image: image.name.clone() });
        }
        simulation.settle();
        prop_assert_eq!(&simulation.loss, &None);
        prop_assert_eq!(&simulation.uploads, &BTreeSet::new());
        prop_assert_eq!(simulation.backups.len(), 1);

        let idle = simulation.bucket();
        simulation.settle();
        prop_assert_eq!(simulation.bucket(), idle);
    }
}

#[test]
fn the_simulation_notices_each_broken_rule() {
    for flaw in [
        Flaw::IgnoresOpenUploads,
        Flaw::IgnoresOpenBackup,
        Flaw::SkipsUnreadableBackups,
        Flaw::ListsAfterBarrier,
        Flaw::AdoptsNoBackups,
        Flaw::TrustsRestoredState,
    ] {
        let mut runner = TestRunner::deterministic();
        let mut cases = (0..128).map(|_| {
            vec(event(), 0..500)
                .new_tree(&mut runner)
                .unwrap()
                .current()
        });
        assert!(
            cases.any(|events| Simulation::run(events, Some(flaw)).loss.is_some()),
            "{flaw:?}"
        );
    }
}

#[test]
fn backups_are_thinned_out_with_their_age() {
    const MINUTE: Millis = 60_000;
    const WEEK: Millis = 7 * 24 * 60 * MINUTE;

    let mut simulation = Simulation::new();
    let owner = simulation.bucket().settings.owner;
    simulation.send(AdoptBackups {
        owner,
        found: BTreeMap::new(),
    });

    for now in (0..=2 * WEEK).step_by(5 * MINUTE as usize) {
        let backups = simulation.bucket().backups;
        let id = backups.next_id(now, 0);
        simulation.world.now = now;
        simulation.send(BeginBackup { owner, id });
        simulation.send(FinishBackup {
            owner,
            id,
            stored_bytes: 1,
        });
        simulation.send(ExpireBackups {
            owner,
            ids: backups.expired(now, WEEK),
        });
        assert!(backups.kept.len() <= 28, "{}", backups.kept.len());
    }

    let backups = simulation.bucket().backups;
    let ages: Vec<Millis> = backups
        .kept
        .values()
        .map(|kept| 2 * WEEK - kept.taken_at)
        .collect();
    assert!((WEEK / 2..=WEEK).contains(&ages[0]), "{ages:?}");
    assert!(
        ages.windows(2)
            .all(|pair| pair[0] <= 2 * pair[1] + 5 * MINUTE),
        "{ages:?}"
    );
    assert_eq!(backups.expired(100 * WEEK, WEEK).len(), ages.len() - 1);
}
