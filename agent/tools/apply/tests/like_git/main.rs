//! Compares applies between local directories with Git, and tries the rules that Git does not have.
//!
//! `FP_MERGES=REPOSITORY cargo test -p fp-apply real_merges -- --ignored` replays the merges of any repository.
#![allow(clippy::unwrap_used)]

mod ignoring;
mod model;
mod permissions;
mod random;
mod records;
mod rules;
mod trees;
mod undoing;
mod whole;

use std::{env, path::Path};

use proto::v1::{ApplyOptions, OnConflict};

use self::trees::{Git, Tree, Triple};

/// Applies `source` to `target`, and compares that with Git's merge of these commits. Returns whether it has conflicts.
fn judge(
    git: &Git,
    [base, target, source]: [&str; 3],
    trees: [&Tree; 3],
    policy: OnConflict,
) -> Result<bool, String> {
    let triple = Triple::new(trees);
    let report = triple.apply(ApplyOptions {
        on_conflict: policy.into(),
        ..trees::ALL
    });
    let result = trees::read(&triple.target);

    let (expected, is_clean) = git.merge(base, target, source, policy);
    if is_clean != (report.conflicts == 0) && policy == OnConflict::Unspecified {
        return Err(format!(
            "for Git, clean is {is_clean}: {:#?}",
            report.changes
        ));
    }
    if report.conflicts > 0 && policy == OnConflict::Unspecified && result != *trees[1] {
        return Err("a conflict has changed the target".to_owned());
    }
    if is_clean && result != git.tree(&expected) {
        let expected = git.tree(&expected);
        let differs = |path: &&Vec<u8>| result.get(*path) != expected.get(*path);
        let path = result.keys().chain(expected.keys()).find(differs);
        return Err(format!(
            "{:?} differs from Git's: {:#?}",
            path.map(|path| path.escape_ascii().to_string()),
            report.changes
        ));
    }
    Ok(!is_clean)
}

fn random_triples(count: u64, policy: OnConflict) {
    let git = Git::new();
    let triples = Vec::from_iter((0..count).map(random::triple));
    let commits = git.import(triples.iter().flatten());

    let mut conflicts = 0;
    let mut failures = Vec::new();
    for (seed, (trees, commits)) in triples.iter().zip(commits.chunks(3)).enumerate() {
        match judge(
            &git,
            [&commits[0], &commits[1], &commits[2]],
            trees.each_ref(),
            policy,
        ) {
            Ok(has_conflict) => conflicts += u64::from(has_conflict),
            Err(problem) => {
                failures.push(format!("seed {seed}: {problem}\n{}", trees::show(trees)))
            }
        }
    }
    assert!(
        failures.is_empty(),
        "{} differ:\n{}",
        failures.len(),
        failures[..failures.len().min(3)].join("\n")
    );
    println!("{conflicts} of {count} have conflicts");
    assert!(
        (count / 10..count * 7 / 10).contains(&conflicts),
        "the triples test little"
    );
}

#[test]
fn random_trees_merge_as_in_git() {
    random_triples(100, OnConflict::Unspecified);
}

#[test]
fn a_preferred_side_wins_as_in_git() {
    // Debian 12's own Git is older.
    let version = Git::new().text(&["version"]);
    let numbers = version
        .split([' ', '.'])
        .filter_map(|word| word.parse::<u32>().ok());
    if numbers.lt([2, 43]) {
        return eprintln!(
            "skipped: `git merge-tree` can prefer a side only since 2.43, and this is {version}"
        );
    }

    random_triples(80, OnConflict::Target);
    random_triples(80, OnConflict::Source);
}

#[test]
fn git_apply_takes_the_patch() {
    for seed in 0..80 {
        let [base, _, source] = random::triple(seed);
        let triple = Triple::new([&base, &base, &source]);
        let patch = triple.patch().unwrap();

        if base != source {
            trees::git(&triple.target, &["apply", "--whitespace=nowarn"], &patch);
        }
        assert_eq!(
            trees::read(&triple.target),
            source,
            "seed {seed}: {}",
            String::from_utf8_lossy(&patch)
        );
    }
}

#[test]
fn a_patch_applies_in_a_subdirectory_of_any_kind_of_repository() {
    for format in ["--object-format=sha1", "--object-format=sha256"] {
        let triple = rules::fork(&[("text", "1"), ("binary", "\0 1")]);
        trees::git(triple.home.path(), &["init", format], b"");
        rules::write(
            &triple.source,
            &[("text", "2"), ("binary", "\0 2"), ("new", "\0")],
        );

        trees::git(&triple.target, &["apply"], &triple.patch().unwrap());
        assert_eq!(
            trees::read(&triple.target),
            trees::read(&triple.source),
            "{format}"
        );
    }
}

#[test]
#[ignore = "needs a repository in FP_MERGES"]
fn real_merges_are_replayed() {
    let git = Git::existing(Path::new(&env::var("FP_MERGES").unwrap()));
    let mut failures = Vec::new();
    let (mut replayed, mut conflicts) = (0, 0);

    for merge in git.text(&["log", "--merges", "--format=%H %P"]).lines() {
        let [merge, target, source] = merge.split(' ').collect::<Vec<_>>()[..] else {
            continue;
        };
        let base = git.text(&["merge-base", target, source]);

        // Only merges in which both sides have changed a file are a challenge.
        let [ours, theirs] = [target, source]
            .map(|side| git.text(&["diff", "--no-renames", "--name-only", &base, side]));
        if !ours
            .lines()
            .any(|path| theirs.lines().any(|other| other == path))
        {
            continue;
        }

        let trees = [&*base, target, source].map(|commit| git.tree(commit));
        match judge(
            &git,
            [&base, target, source],
            trees.each_ref(),
            OnConflict::Unspecified,
        ) {
            Ok(has_conflict) => conflicts += u32::from(has_conflict),
            Err(problem) => failures.push(format!("{merge}: {problem}")),
        }
        replayed += 1;
        if replayed == 50 {
            break;
        }
    }
    println!("{replayed} merges, {conflicts} with conflicts");
    assert!(
        replayed > 0 && failures.is_empty(),
        "{}",
        failures.join("\n")
    );
}
