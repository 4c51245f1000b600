//! Runs a program in a VM, and keeps as much of its output as an assistant can use.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::api::{Api, Error};

/// Default time limit of a program, in seconds.
pub(crate) const TIMEOUT: u32 = 60;
/// Number of bytes that are kept of each output. Also the largest input message of the API.
pub(crate) const MOST: usize = 64 << 10;

/// A program that has ended.
#[derive(Default)]
pub(crate) struct ProgramOutcome {
    pub output: Vec<u8>,
    errors: Vec<u8>,
    dropped: usize,
    end: Value,
}

/// `step` describes the program in the VM's history. If it is empty, the program is not a step.
pub(crate) async fn run(
    api: &Api,
    vm: &str,
    argv: &[&str],
    step: &str,
    input: &[u8],
    seconds: u32,
) -> Result<ProgramOutcome, Error> {
    let argv: Vec<_> = argv
        .iter()
        .map(|word| BASE64_STANDARD.encode(word))
        .collect();
    let env = [BASE64_STANDARD.encode(format!("FORKYPIG_STEP={step:.1000}"))];
    let mut requests = vec![
        json!({"start": {"vm": vm, "argv": argv, "env": env, "input": true, "timeoutMs": u64::from(seconds) * 1000}}),
    ];
    requests.extend(
        input
            .chunks(MOST)
            .map(|part| json!({"input": BASE64_STANDARD.encode(part)})),
    );

    let mut outcome = ProgramOutcome::default();
    api.stream("GuestService/Exec", &requests, &mut |answer| {
        outcome.take(&answer)
    })
    .await?;

    // An agent that stops ends the call without an error, and leaves the program running.
    if outcome.end.is_null() {
        return Err(Error::Unavailable(format!(
            "an agent ended while the program ran, and the program may still run. Its output so far: {}",
            outcome.report()
        )));
    }
    Ok(outcome)
}

impl ProgramOutcome {
    /// Keeps the end of each output, where programs report their errors.
    fn take(&mut self, answer: &Value) {
        for (field, kept) in [("output", &mut self.output), ("errors", &mut self.errors)] {
            kept.extend(
                answer[field]
                    .as_str()
                    .into_iter()
                    .flat_map(|text| BASE64_STANDARD.decode(text))
                    .flatten(),
            );
            self.dropped += kept.drain(..kept.len().saturating_sub(MOST)).len();
        }
        if let Some(end) = answer.get("end") {
            self.end = end.clone();
        }
    }

    /// Describes the result for an assistant.
    pub fn report(&self) -> Value {
        let output = String::from_utf8_lossy(&self.output);
        let errors = String::from_utf8_lossy(&self.errors);
        json!({"end": self.end, "stdout": output, "stderr": errors, "droppedBytes": self.dropped})
    }

    /// Fails unless the program exited with 0.
    pub fn successful(self) -> Result<Self, Error> {
        if self.end["code"] == 0 {
            Ok(self)
        } else {
            Err(Error::Refused(self.report().to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};

    use super::*;
    use crate::api::{Answers, Transport};

    /// Sends a part of the output, and no end.
    struct StoppingAgent;

    impl Transport for StoppingAgent {
        fn call(&self, _path: String, _requests: Vec<String>, _timeout_ms: Option<u64>) -> Answers {
            stream::iter([Ok(r#"{"output": "Zmlyc3Q="}"#.into())]).boxed()
        }
    }

    #[tokio::test]
    async fn a_call_that_ends_before_its_program_fails() {
        let outcome = run(&Api::new(StoppingAgent), "v", &["true"], "", b"", 1).await;
        assert!(matches!(outcome, Err(Error::Unavailable(text)) if text.contains("first")));
    }
}
