//! Reads the converter's results with QEMU and e2fsprogs.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::{
    root::{Input, LowerFile, Root, TopSettings},
    scratch::Scratch,
};

pub fn settings(free_bytes: u64) -> TopSettings {
    TopSettings {
        config: Default::default(),
        free_bytes,
        open_folders: Vec::new(),
    }
}

fn run(program: &str, arguments: &[&str], file: &Path) -> String {
    let output = Command::new(program)
        .args(arguments)
        .arg(file)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{program}: {text:.3000} {}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

fn resume(files: &[LowerFile]) -> Root {
    let outlines: Vec<_> = files
        .iter()
        .map(|file| fs::read(&file.outline).unwrap())
        .collect();
    Root::resume(&outlines).unwrap()
}

fn assert_same(one: &Path, other: &Path) {
    assert!(
        fs::read(one).unwrap() == fs::read(other).unwrap(),
        "a resumed conversion differs"
    );
}

/// A disk that has passed `qemu-img check` and `e2fsck`.
pub struct Disk {
    pub chain: Vec<PathBuf>,
    pub raw: PathBuf,
}

impl Disk {
    /// Writes each file twice, in one go and from the outlines below it, and compares the results.
    pub fn convert(
        inputs: &[Input],
        per_file: usize,
        settings: &TopSettings,
        scratch: &Scratch,
    ) -> Self {
        let mut root = Root::default();
        let mut files = Vec::new();
        for inputs in inputs.chunks(per_file) {
            let file = root.write_lower(inputs, "key", scratch).unwrap();
            let resumed = resume(&files).write_lower(inputs, "key", scratch).unwrap();
            assert_same(&file.qcow2, &resumed.qcow2);
            assert_same(&file.outline, &resumed.outline);
            files.push(file);
        }

        let top = root.write_top(&[], settings, scratch).unwrap();
        assert_same(
            &top,
            &resume(&files).write_top(&[], settings, scratch).unwrap(),
        );
        Self::check(
            files
                .into_iter()
                .map(|file| file.qcow2)
                .chain([top])
                .collect(),
        )
    }

    pub fn check(chain: Vec<PathBuf>) -> Self {
        let mut node = Value::Null;
        for file in &chain {
            run("qemu-img", &["check", "-f", "qcow2"], file);
            node = json!({"driver": "qcow2", "file": {"driver": "file", "filename": file}, "backing": node});
        }
        let raw = chain[0].with_extension("raw");
        run(
            "qemu-img",
            &["convert", "-O", "raw", &format!("json:{node}")],
            &raw,
        );

        // Some complaints, such as wrong totals, do not change the exit code.
        let report = run("/sbin/e2fsck", &["-fn"], &raw);
        assert!(!report.contains('?'), "{report}");
        Self { chain, raw }
    }

    /// Returns the output of each command of debugfs, with single spaces between its words.
    pub fn ask_all(&self, commands: &[String]) -> Vec<String> {
        let script = self.raw.with_extension("script");
        fs::write(&script, commands.join("\n")).unwrap();
        let output = run(
            "/sbin/debugfs",
            &["-f", script.to_str().unwrap()],
            &self.raw,
        );
        let answers = output
            .split("debugfs: ")
            .skip(1)
            .map(|answer| answer.split_once('\n').unwrap().1);
        answers
            .map(|answer| answer.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    }

    pub fn ask(&self, command: &str) -> String {
        self.ask_all(&[command.to_owned()]).remove(0)
    }

    pub fn shows(&self, command: &str, words: &[&str]) {
        let answer = self.ask(command);
        assert!(
            words.iter().all(|word| answer.contains(word)),
            "{command}: {answer:.3000}"
        );
    }
}
