//! The steps that the host has sent. The host asks for the end of one whose call it has lost.

use std::{
    collections::BTreeMap,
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
pub struct Steps(Mutex<BTreeMap<String, Weak<Step>>>);

impl Steps {
    fn by_id(&self) -> MutexGuard<'_, BTreeMap<String, Weak<Step>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a step, or joins it for a repeated request. Returns `None` for an empty id.
    pub fn enter(&self, id: String) -> Option<Arc<Step>> {
        if id.is_empty() {
            return None;
        }

        let mut all = self.by_id();
        all.retain(|_, step| step.strong_count() > 0);
        let step = all.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            Arc::new(Step {
                id: id.clone(),
                ..Step::default()
            })
        });
        all.insert(id, Arc::downgrade(&step));
        Some(step)
    }

    /// The step that has started a process, unless the process has left its group and its session.
    pub fn of_process(&self, pid: Pid) -> Option<String> {
        let leaders = [getpgid(Some(pid)).ok(), getsid(Some(pid)).ok()];
        self.by_id().iter().find_map(|(id, step)| {
            let leader = *step.upgrade()?.leader.get()?;
            leaders.contains(&Some(leader)).then(|| id.clone())
        })
    }

    /// Answers when the step has ended.
    pub async fn report_end(&self, id: &str, stream: Stream) {
        let step = self.by_id().get(id).and_then(Weak::upgrade);
        let exit = step.map(|step| step.exit_code.subscribe());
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
