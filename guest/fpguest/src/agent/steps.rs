//! The steps that the host has sent. The host asks for the end of one whose call it has lost.

use std::{
    collections::VecDeque,
    os::unix::process::ExitStatusExt as _,
    process::ExitStatus,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak},
};

use fp_guest::channel::{
    link::Stream,
    message::{Answer, StepEnded},
};
use rustix::process::{Pid, getpgid, getsid};
use tokio::sync::watch;

/// Exit code for a program that a signal ended, plus the signal's number.
const BY_SIGNAL: i32 = 128;
/// Number of ended steps whose exit codes are remembered.
const KEPT_ENDS: usize = 256;

/// A step ends when its program exits, or when neither a request nor a process holds it any more.
#[derive(Debug, Default)]
pub struct Step {
    pub id: String,
    exit_code: watch::Sender<Option<i32>>,
    /// Its program, which leads a process group or a session.
    leader: OnceLock<Pid>,
}

impl Step {
    pub fn note_start(&self, leader: Pid) {
        self.leader.get_or_init(|| leader);
    }

    pub fn note_exit(&self, status: ExitStatus) {
        let code = status
            .code()
            .or(status.signal().map(|signal| BY_SIGNAL + signal));
        self.exit_code.send_replace(code);
    }
}

#[derive(Debug, Default)]
pub struct Steps(Mutex<VecDeque<Known>>);

/// The exit code outlives its step, because the host may ask only after the end.
#[derive(Debug)]
struct Known {
    id: String,
    step: Weak<Step>,
    exit_code: watch::Receiver<Option<i32>>,
}

impl Steps {
    /// The newest first.
    fn all(&self) -> MutexGuard<'_, VecDeque<Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a step, or joins it for a repeated request. Returns `None` for an empty id.
    pub fn enter(&self, id: String) -> Option<Arc<Step>> {
        if id.is_empty() {
            return None;
        }

        let mut all = self.all();
        if let Some(step) = all
            .iter()
            .find(|known| known.id == id)
            .and_then(|known| known.step.upgrade())
        {
            return Some(step);
        }

        let mut ended = 0;
        all.retain(|known| {
            let is_running = known.step.strong_count() > 0;
            ended += usize::from(!is_running);
            is_running || ended <= KEPT_ENDS
        });
        let step = Arc::new(Step {
            id: id.clone(),
            ..Step::default()
        });
        all.push_front(Known {
            id,
            step: Arc::downgrade(&step),
            exit_code: step.exit_code.subscribe(),
        });
        Some(step)
    }

    /// The step that has started a process, unless the process has left its group and its session.
    pub fn of_process(&self, pid: Pid) -> Option<String> {
        let leaders = [getpgid(Some(pid)).ok(), getsid(Some(pid)).ok()];
        self.all().iter().find_map(|Known { id, step, .. }| {
            let leader = *step.upgrade()?.leader.get()?;
            leaders.contains(&Some(leader)).then(|| id.clone())
        })
    }

    /// Answers when the step has ended.
    pub async fn report_end(&self, id: &str, stream: Stream) {
        let exit = self
            .all()
            .iter()
            .find(|known| known.id == id)
            .map(|known| known.exit_code.clone());
        let ended = async { *exit?.wait_for(Option::is_some).await.ok()? };

        let exit_code = tokio::select! {
            exit_code = ended => exit_code,
            _gone = stream.hear::<Answer>() => return,
        };
        if stream.tell(&StepEnded { exit_code }).await.is_ok() {
            stream.close();
        }
    }
}
