//! Random sequences of edits, applies in both directions, reverts, undos and interruptions.
//!
//! A text has three *slots* between lines that never change, and a binary file is one slot. An edit gives a slot a value that
//! was never used before, so the model knows who has written each value, and who has overwritten it. After each apply:
//!
//! - A value of the target's user is still there, unless the other user has overwritten it. A revert is no such permission.
//! - Each new value of the source has arrived.
//! - A conflict has changed nothing, and a repeated apply finds nothing to do.
//! - Until someone reverts or discards a change, the result and the conflicts are those of Git.
//!
//! `FP_SEQUENCE=N` repeats one sequence.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, mem, panic, thread,
};

use fastrand::Rng;
use parking_lot::Mutex;
use proto::v1::{ApplyOptions, ApplyResponse, OnConflict};

use crate::trees::{self, ALL, Git, Mode, Tree, Triple};

/// An interrupted apply stops at the directory `stop`, and so writes only the first two.
const FILES: [&str; 4] = ["a", "binary", "t/later", "u"];
const SLOTS: usize = 3;
const STEPS: usize = 24;
const THREADS: usize = 8;

/// `FILE:SLOT:AUTHOR:NUMBER`.
type Value = String;

/// What the model knows of one user.
#[derive(Default)]
struct Side {
    name: &'static str,
    /// The files and the records before each step.
    past: Vec<(Tree, Tree)>,
    /// All values that this side has had, or has rejected with `--ours`.
    seen: BTreeSet<Value>,
    overwritten: BTreeSet<Value>,
}

/// Each step changes the triple's target, which belongs to `user`.
struct Model<'a> {
    triple: Triple,
    user: Side,
    other: Side,
    git: &'a Git,
    /// Git's merge base. `None` once something has happened that Git would not see as apply does.
    merge_base: Option<Tree>,
    rng: Rng,
    counter: usize,
    log: Vec<String>,
}

fn values(tree: &Tree) -> BTreeSet<Value> {
    let texts = tree.values().map(|(_, text)| str::from_utf8(text).unwrap());
    let lines = texts.flat_map(str::lines).filter(|line| line.contains(':'));
    lines.map(str::to_owned).collect()
}

fn slots(tree: &Tree, file: &str) -> BTreeMap<usize, Value> {
    let own = values(tree)
        .into_iter()
        .filter(|value| value.starts_with(&format!("{file}:")));
    own.map(|value| (value.split(':').nth(1).unwrap().parse().unwrap(), value))
        .collect()
}

fn put(tree: &mut Tree, file: &str, slots: &BTreeMap<usize, Value>) {
    let mut text = String::from(if file == "binary" { "\0\n" } else { "" });
    for slot in 0..SLOTS {
        text += &format!("{file} before {slot}\n");
        text.extend(slots.get(&slot).map(|value| format!("{value}\n")));
        text += &format!("{file} after {slot}\n");
    }
    tree.insert(file.into(), (Mode::File, text.into()));
}

fn replace(directory: &std::path::Path, tree: &Tree) {
    fs::create_dir_all(directory).unwrap();
    fs::remove_dir_all(directory).unwrap();
    trees::write(directory, tree);
}

impl<'a> Model<'a> {
    fn new(seed: u64, git: &'a Git) -> Self {
        let mut base = Tree::from([(b"stop/kept".to_vec(), (Mode::File, b"kept\n".to_vec()))]);
        for file in &FILES[..3] {
            put(&mut base, file, &[(0, format!("{file}:0:base:0"))].into());
        }
        let side = |name| Side {
            name,
            seen: values(&base),
            ..Side::default()
        };
        let mut triple = Triple::new([&base; 3]);
        triple.in_vm = true;
        for side in [&triple.target, &triple.source] {
            fs::create_dir(trees::records(side)).unwrap();
        }
        Self {
            triple,
            user: side("ann"),
            other: side("bob"),
            git,
            merge_base: Some(base),
            rng: Rng::with_seed(seed),
            counter: 0,
            log: Vec::new(),
        }
    }

    fn files(&self) -> Tree {
        trees::read(&self.triple.target)
    }

    fn note(&mut self, step: String) {
        self.log.push(format!("{}: {step}", self.user.name));
    }

    fn step(&mut self, may_revert: bool) {
        if self.rng.bool() {
            mem::swap(&mut self.triple.target, &mut self.triple.source);
            mem::swap(&mut self.user, &mut self.other);
        }
        let records = trees::read(&trees::records(&self.triple.target));
        self.user.past.push((self.files(), records));

        match self.rng.u8(..if may_revert { 24 } else { 17 }) {
            0..=7 => self.edit(),
            8 => self.remove(),
            9..=15 => self.apply(ALL),
            16 => self.interrupt(),
            17..=20 => self.revert(),
            21 => self.undo_machine(),
            22 => self.apply(ApplyOptions {
                on_conflict: OnConflict::Target.into(),
                ..ALL
            }),
            _ => self.apply(ApplyOptions { again: true, ..ALL }),
        }
        let now = values(&self.files());
        self.user.seen.extend(now);
    }

    fn choose_slot(&mut self) -> (&'static str, usize) {
        let file = FILES[self.rng.usize(..FILES.len())];
        (
            file,
            self.rng.usize(..if file == "binary" { 1 } else { SLOTS }),
        )
    }

    /// The user gives up all values that begin with `prefix`, including those that a revert has hidden.
    fn overwrite(&mut self, prefix: &str) {
        let seen = self
            .user
            .seen
            .iter()
            .filter(|value| value.starts_with(prefix));
        self.user.overwritten.extend(seen.cloned());
    }

    fn edit(&mut self) {
        let (file, slot) = self.choose_slot();
        let mut tree = self.files();
        let is_new = !tree.contains_key(file.as_bytes());
        self.overwrite(&if is_new {
            format!("{file}:")
        } else {
            format!("{file}:{slot}:")
        });
        self.counter += 1;
        let value = format!("{file}:{slot}:{}:{}", self.user.name, self.counter);
        self.note(format!("writes {value}"));

        let mut slots = slots(&tree, file);
        slots.insert(slot, value);
        put(&mut tree, file, &slots);
        replace(&self.triple.target, &tree);
    }

    /// Deletes a file, or empties a slot.
    fn remove(&mut self) {
        let (file, slot) = self.choose_slot();
        let mut tree = self.files();
        let mut slots = slots(&tree, file);
        let prefix = if self.rng.bool() && file != "binary" && slots.remove(&slot).is_some() {
            put(&mut tree, file, &slots);
            format!("{file}:{slot}:")
        } else {
            tree.remove(file.as_bytes());
            format!("{file}:")
        };
        self.note(format!("removes {prefix}"));
        self.overwrite(&prefix);
        replace(&self.triple.target, &tree);

        // Where the other user has worked, a removal can be the same as a revert.
        let is_foreign = |value: &Value| value.starts_with(file) && value.contains(self.other.name);
        if self.user.seen.iter().any(is_foreign) || file == "u" {
            self.merge_base = None;
        }
    }

    /// Restores a slot, a file or all files from the past. The records stay, as with `git checkout`.
    fn revert(&mut self) {
        let step = self.rng.usize(..self.user.past.len());
        let old = self.user.past[step].0.clone();
        let (file, slot) = self.choose_slot();
        let mut tree = self.files();

        let what = match self.rng.u8(..3) {
            0 => {
                tree = old;
                "all".to_owned()
            }
            1 if tree.contains_key(file.as_bytes()) && old.contains_key(file.as_bytes()) => {
                let mut now = slots(&tree, file);
                now.remove(&slot);
                now.extend(slots(&old, file).remove_entry(&slot));
                put(&mut tree, file, &now);
                format!("{file}:{slot}")
            }
            _ => {
                tree.remove(file.as_bytes());
                tree.extend(old.into_iter().filter(|(path, _)| path == file.as_bytes()));
                file.to_owned()
            }
        };
        // No program can tell an edit from the return of a value that the other side has never seen.
        for value in values(&tree).difference(&self.other.seen.clone()) {
            // All of `u` may be one edit, of which that edit can also have removed a part.
            let slot = value.rsplitn(3, ':').last().unwrap();
            self.overwrite(if slot.starts_with("u:") { "u:" } else { slot });
        }
        self.note(format!("reverts {what} to {:?}", values(&tree)));
        replace(&self.triple.target, &tree);
        self.merge_base = None;
    }

    /// The undo of a VM takes its records back too.
    fn undo_machine(&mut self) {
        self.user
            .past
            .truncate(self.rng.usize(1..=self.user.past.len()));
        let (files, records) = self.user.past.pop().unwrap();
        self.note(format!("undoes to {:?}", values(&files)));
        replace(&self.triple.target, &files);
        replace(&trees::records(&self.triple.target), &records);
        self.merge_base = None;
    }

    /// Stops an apply halfway. It may be repeated at once, later or never.
    fn interrupt(&mut self) {
        self.counter += 1;
        fs::write(
            self.triple.source.join(format!("stop/{}", self.counter)),
            format!("{}\n", self.counter),
        )
        .unwrap();
        let before = self.files();
        let stop = self.triple.target.join("stop");
        let away = self.triple.home.path().join("away");

        let outcome = self
            .triple
            .apply_around(ALL, || fs::rename(&stop, &away).unwrap());
        fs::rename(&away, &stop).unwrap();
        self.note(format!("is interrupted at {:?}", values(&self.files())));
        self.check_losses(&before);
        match outcome {
            Ok(report) => assert!(report.conflicts > 0 && self.files() == before),
            Err(failure) => assert!(failure.message().contains("completes it"), "{failure:?}"),
        }

        if self.rng.bool() {
            let report = self.triple.apply(ALL);
            self.check_apply(&before, ALL, &report);
        } else {
            self.merge_base = None;
        }
    }

    fn apply(&mut self, options: ApplyOptions) {
        let before = self.files();
        let merge_base = self.merge_base.clone();
        let report = self.triple.apply(options);
        self.check_apply(&before, options, &report);

        if report.written && self.rng.u8(..6) == 0 {
            self.note("takes that apply back".to_owned());
            self.user
                .seen
                .extend(values(&trees::read(&self.triple.target)));
            self.triple.undo(ALL).unwrap();
            assert_eq!(self.files(), before, "the undo is incomplete");
            self.merge_base = merge_base;
        }
    }

    fn check_apply(&mut self, before: &Tree, options: ApplyOptions, report: &ApplyResponse) {
        let after = self.files();
        let source = trees::read(&self.triple.source);
        self.note(format!(
            "applies with {:?}, again={}: {:?} {:?}\n    {:?}",
            options.on_conflict(),
            options.again,
            crate::rules::lines(report),
            report.warnings,
            values(&after)
        ));
        self.check_losses(before);
        if options != ALL {
            self.merge_base = None;
        }
        if self.merge_base.as_ref() == Some(&source) {
            assert!(after == *before && report.conflicts == 0, "nothing was new");
        } else if let Some(base) = &self.merge_base {
            let commits = self.git.import([base, before, &source].into_iter());
            let (merged, is_clean) = self.git.merge(
                &commits[0],
                &commits[1],
                &commits[2],
                OnConflict::Unspecified,
            );
            assert_eq!(report.conflicts == 0, is_clean, "Git disagrees: {report:?}");
            if is_clean {
                assert_eq!(after, self.git.tree(&merged), "Git has another result");
                self.merge_base = Some(source.clone());
            }
        }
        if report.conflicts > 0 {
            return assert!(!report.written, "a conflict has changed the target");
        }

        if options.on_conflict() == OnConflict::Target {
            self.user.seen.extend(values(&source));
        }
        let arrived = values(&after);
        for value in values(&source).difference(&self.user.seen) {
            assert!(arrived.contains(value), "{value} has not arrived");
        }
        let repeated = self.triple.apply(options);
        assert!(
            !repeated.written && repeated.conflicts == 0,
            "the repetition finds {repeated:?}"
        );
    }

    fn check_losses(&self, before: &Tree) {
        let source = values(&trees::read(&self.triple.source));
        for value in values(before).difference(&values(&self.files())) {
            let is_given_up =
                !value.contains(self.user.name) || self.other.overwritten.contains(value);
            assert!(
                is_given_up && !source.contains(value),
                "{value} has vanished"
            );
        }
    }
}

/// Returns false if the sequence fails, and prints its steps.
fn passes(seed: u64, git: &Git) -> bool {
    let mut model = Model::new(seed, git);
    // Reverts begin at a random step, so that Git judges long sequences too.
    let first_revert = model.rng.usize(..STEPS);
    let run = || (0..STEPS).for_each(|step| model.step(step >= first_revert));
    let has_passed = panic::catch_unwind(panic::AssertUnwindSafe(run)).is_ok();
    if !has_passed {
        eprintln!("FP_SEQUENCE={seed}\n{}\n", model.log.join("\n"));
    }
    has_passed
}

fn sequences(seeds: impl Iterator<Item = u64>) {
    let seeds = match env::var("FP_SEQUENCE") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => seeds.collect(),
    };
    let failures = Mutex::new(Vec::<u64>::new());
    // A sequence mostly waits for the disk and for Git.
    thread::scope(|scope| {
        for seeds in seeds.chunks(seeds.len().div_ceil(THREADS)) {
            scope.spawn(|| {
                let git = Git::new();
                let failed = Vec::from_iter(seeds.iter().filter(|seed| !passes(**seed, &git)));
                failures.lock().extend(failed);
            });
        }
    });
    assert_eq!(*failures.lock(), [0; 0], "these sequences fail");
}

#[test]
fn no_sequence_loses_work() {
    // The last two have found faults.
    sequences((0..40).chain([477, 1964]));
}

#[test]
fn two_thousand_sequences_lose_no_work() {
    sequences(0..2000);
}
