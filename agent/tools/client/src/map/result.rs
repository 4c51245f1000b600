//! The results of items, and how they are printed.

use std::io::{self, Write};

use proto::v1::MapResult;
use serde::Serialize;

use super::{forks::Fork, items::Item, printed::Printed, program::ProgramOutcome};
use crate::failure::Failure;

/// The result of an item.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ItemView {
    /// Number of the item, from 0.
    pub index: usize,
    /// Exit code, as in a shell; `null` if the program could not be run to its end.
    pub exit_code: Option<u8>,
    /// Reason of a failure that the exit code does not explain.
    pub error: String,
    /// Standard output of the program.
    #[serde(flatten)]
    pub stdout: Printed,
    /// Standard error of the program.
    #[serde(flatten)]
    pub stderr: Printed,
    /// True if the program printed more than was kept.
    pub truncated: bool,
    /// True if that may concern standard output.
    #[serde(skip)]
    lacks_output: bool,
    /// Name of the fork.
    pub vm: String,
    /// Name of the fork's node.
    pub node: String,
    /// Number of attempts.
    pub attempts: u32,
    /// Run time of the program, milliseconds.
    pub took_ms: f64,
}

/// True if standard output may be truncated. Both outputs have the same limit, and this one gets its room first.
fn lacks_output(result: &MapResult) -> bool {
    result.truncated && result.stdout.len() >= result.stderr.len()
}

impl From<MapResult> for ItemView {
    fn from(result: MapResult) -> Self {
        let lacks_output = lacks_output(&result);
        let code = result.exit_code;
        Self {
            lacks_output,
            index: result.index as usize,
            exit_code: code.map(|code| u8::try_from(code).unwrap_or(u8::MAX)),
            error: result.error,
            stdout: Printed::new("stdout", result.stdout, lacks_output),
            stderr: Printed::new("stderr", result.stderr, result.truncated),
            truncated: result.truncated,
            vm: result.vm,
            node: result.node,
            attempts: result.attempts,
            took_ms: result.took_us as f64 / 1e3,
        }
    }
}

/// Creates the result of an item whose program ran in `fork`.
pub fn result_of(item: &Item, outcome: ProgramOutcome, fork: &Fork) -> MapResult {
    MapResult {
        vm: fork.name.clone(),
        node: fork.node.clone(),
        ..result_of_ran(item.index, item.attempts, outcome)
    }
}

/// Creates the result of a program without naming its fork.
pub fn result_of_ran(index: usize, attempts: u32, outcome: ProgramOutcome) -> MapResult {
    MapResult {
        index: index as u32,
        exit_code: Some(outcome.code.into()),
        error: outcome.error,
        stdout: outcome.output.into(),
        stderr: outcome.errors.into(),
        truncated: outcome.is_cut,
        attempts,
        took_us: outcome.took_us,
        ..MapResult::default()
    }
}

/// Creates the result of an item that failed at every attempt.
pub fn given_up(item: &Item, why: String) -> MapResult {
    MapResult {
        index: item.index as u32,
        error: why,
        attempts: item.attempts,
        ..MapResult::default()
    }
}

/// Returns the input of `--reduce`: the results, sorted by item, in the format of `-o json`. Refuses truncated standard
/// output, from which the command would compute a wrong answer.
pub fn as_lines(mut results: Vec<ItemView>) -> Result<Vec<u8>, Failure> {
    results.sort_by_key(|one| one.index);
    if let Some(cut) = results.iter().find(|one| one.lacks_output) {
        return Err(Failure::refused(
            format!(
                "--reduce was not run, because item {} printed more than is kept",
                cut.index
            ),
            "let the program print only its result, and write the rest to a file or a volume",
        ));
    }

    let mut lines = Vec::new();
    for result in results {
        serde_json::to_writer(&mut lines, &result).map_err(io::Error::from)?;
        lines.push(b'\n');
    }
    Ok(lines)
}

impl ItemView {
    /// True if the program ended with 0 and there was no other failure.
    pub fn is_good(&self) -> bool {
        self.exit_code == Some(0) && self.error.is_empty()
    }

    /// Returns the reason of the failure.
    pub fn why(&self) -> String {
        match (self.exit_code, self.error.as_str()) {
            (Some(code), "") => format!("it ended with {code}"),
            (_, error) => error.to_owned(),
        }
    }

    /// Prints the outputs in table format, with the item's number before each line.
    pub fn print(&self, out: &mut impl Write, errors: &mut impl Write) -> io::Result<()> {
        let index = self.index;
        self.stdout.write_lines(out, index)?;
        out.flush()?;
        self.stderr.write_lines(errors, index)?;
        if self.truncated {
            writeln!(errors, "{index}: (it printed more than is kept)")?;
        }
        if !self.is_good() {
            writeln!(errors, "{index}: failed: {}", self.why())?;
        }
        Ok(())
    }
}

/// The result of the program of `--reduce`.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReduceView {
    reduce: Reduced,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Reduced {
    exit_code: u8,
    error: String,
    #[serde(flatten)]
    stdout: Printed,
    #[serde(flatten)]
    stderr: Printed,
    truncated: bool,
}

impl From<MapResult> for ReduceView {
    fn from(result: MapResult) -> Self {
        let lacks_output = lacks_output(&result);
        let code = result.exit_code.unwrap_or(u32::from(u8::MAX));
        Self {
            reduce: Reduced {
                exit_code: u8::try_from(code).unwrap_or(u8::MAX),
                error: result.error,
                stdout: Printed::new("stdout", result.stdout, lacks_output),
                stderr: Printed::new("stderr", result.stderr, result.truncated),
                truncated: result.truncated,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(index: usize) -> Item {
        Item {
            index,
            input: None,
            attempts: 2,
        }
    }

    fn fork() -> Fork {
        Fork {
            id: "01A".into(),
            name: "demo-7".into(),
            node: "node2".into(),
        }
    }

    #[test]
    fn a_result_is_printed() {
        let outcome = ProgramOutcome {
            code: 3,
            output: b"a\nb".to_vec(),
            errors: b"oh\n".to_vec(),
            took_us: 1_500,
            ..ProgramOutcome::default()
        };
        let view = ItemView::from(result_of(&item(7), outcome, &fork()));
        let json = serde_json::to_value(&view).unwrap();
        let expected = serde_json::json!({
            "index": 7, "exitCode": 3, "error": "", "stdout": "a\nb", "stderr": "oh\n", "truncated": false,
            "vm": "demo-7", "node": "node2", "attempts": 2, "tookMs": 1.5,
        });
        assert_eq!(json, expected);
        let mut out = Vec::new();
        let mut errors = Vec::new();
        view.print(&mut out, &mut errors).unwrap();
        assert_eq!(out, b"7: a\n7: b\n");
        assert_eq!(errors, b"7: oh\n7: failed: it ended with 3\n");
    }

    #[test]
    fn truncated_results_are_not_reduced() {
        let view = |index, output: &str, errors: &str| {
            let outcome = ProgramOutcome {
                output: output.into(),
                errors: errors.into(),
                is_cut: true,
                ..ProgramOutcome::default()
            };
            ItemView::from(result_of(&item(index), outcome, &fork()))
        };
        assert!(as_lines(vec![view(0, "42", "a long log")]).is_ok());
        let refusal = as_lines(vec![view(1, "a long result", "log")]).unwrap_err();
        assert!(refusal.message().contains("item 1 printed more"));
    }

    #[test]
    fn only_a_program_that_ended_with_0_is_good() {
        let view = |outcome| ItemView::from(result_of(&item(0), outcome, &fork()));
        assert!(view(ProgramOutcome::default()).is_good());
        let collected = ProgramOutcome {
            error: "nothing was collected".into(),
            ..ProgramOutcome::default()
        };
        assert!(!view(collected).is_good());
        let given_up = ItemView::from(given_up(&item(0), "no host".into()));
        assert!(!given_up.is_good());
        assert_eq!(given_up.why(), "no host");
    }
}
