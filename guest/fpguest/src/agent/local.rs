//! The socket for programs in the guest: `/run/forkypig/agent.sock`. Each request and each answer is one line with
//! a JSON object; see `docs/guest-socket.md`. A program that requests a fork gets an answer in the
//! parent and in each child, as with fork(2).

use std::{fs, io, os::unix::fs::PermissionsExt as _, sync::Arc};

use fp_guest::channel::{
    message::{
        Answer, Checkpoint, Ended, Exit, Fork, Forked, Identity, Origin, Request, Wait, request,
    },
    mux::Broken,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        UnixListener, UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::oneshot,
};

use super::{secrets, shared::Agent};
use crate::state_directory;

/// The name of the socket. Only root has access, because programs can fork and end the VM through it.
pub const SOCKET: &str = "agent.sock";
/// The longest request in bytes.
const MAX_REQUEST: u64 = 64 << 10;
/// Number of characters that are sent of a step's description. The host keeps fewer.
const MAX_MESSAGE: usize = 1000;

/// The error for a program whose VM was forked by another request while the program waited for its
/// own fork.
const FORKED_BY_OTHERS: &str = "this VM was forked or reset by another request; the fork \
    that this program requested continues in the original VM";

/// A request of a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub enum Ask {
    /// Forks this VM.
    Fork {
        /// The number of children.
        count: u32,
        /// The name of the children.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        name: String,
    },
    /// Ends this VM.
    Exit {
        /// The exit code.
        code: i32,
    },
    /// Marks a step, and waits for its checkpoint.
    Checkpoint {
        /// Describes the step.
        #[serde(default)]
        message: String,
        /// The exit code of the step's command.
        code: Option<i32>,
    },
    /// Reports how children end.
    Wait {
        /// The names of the children; all children if empty.
        #[serde(default)]
        children: Vec<String>,
    },
    /// Returns a setting or secret that was given with the request for this fork.
    Get {
        /// The name of the setting or secret.
        key: String,
        /// For `fpguest get`: a secret is answered with its [`EncryptedSecret`](fp_guest::channel::message::EncryptedSecret)
        /// for this key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        public_key: Option<Vec<u8>>,
    },
    /// Returns the identity of this VM.
    Identity,
    /// Returns the identity of this VM now and whenever it changes.
    Watch,
}

/// Starts to serve programs.
///
/// # Errors
/// Fails if the socket cannot be created.
pub(super) fn listen(agent: &Arc<Agent>) -> io::Result<()> {
    let path = state_directory::file(SOCKET);
    let _may_be_missing = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    let agent = Arc::clone(agent);
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    tokio::spawn(serve_connection(Arc::clone(&agent), stream));
                }
                Err(error) => {
                    eprintln!("fpguest agent: cannot accept a connection from a program: {error}");
                    tokio::time::sleep(super::shared::PORT_PAUSE).await;
                }
            }
        }
    });
    Ok(())
}

/// Answers the requests of one connection in order, until the program closes it.
async fn serve_connection(agent: Arc<Agent>, stream: UnixStream) {
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    loop {
        let mut line = String::new();
        match (&mut reader).take(MAX_REQUEST).read_line(&mut line).await {
            Ok(0) | Err(_) => return,
            Ok(length) if length as u64 == MAX_REQUEST && !line.ends_with('\n') => {
                // The rest of the line would be read as further requests.
                let problem = format!("a request is longer than {} KiB", MAX_REQUEST >> 10);
                let _closed = refuse(&mut writer, &problem).await;
                return;
            }
            Ok(_) => {}
        }
        let answered = match serde_json::from_str(&line) {
            Ok(ask) => carry_out(&agent, ask, &mut reader, &mut writer).await,
            Err(error) => refuse(&mut writer, &format!("the request is invalid: {error}")).await,
        };
        if answered.is_err() {
            return;
        }
    }
}

type Reader = BufReader<OwnedReadHalf>;

async fn carry_out(
    agent: &Arc<Agent>,
    ask: Ask,
    reader: &mut Reader,
    writer: &mut OwnedWriteHalf,
) -> io::Result<()> {
    match ask {
        Ask::Fork { count, name } => {
            let answer = fork(agent, count, name).await;
            say(writer, &answer).await
        }
        Ask::Exit { code } => {
            let error = match exit(agent, code).await {
                Ok(error) => error,
                Err(broken) => broken.to_string(),
            };
            refuse(writer, &error).await
        }
        Ask::Checkpoint { message, code } => {
            let pid = writer
                .as_ref()
                .peer_cred()?
                .pid()
                .and_then(rustix::process::Pid::from_raw);
            let step = pid
                .and_then(|pid| agent.steps.of_process(pid))
                .unwrap_or_default();
            say(writer, &checkpoint(agent, &message, code, step).await).await
        }
        Ask::Wait { children } => wait(agent, children, writer).await,
        Ask::Get { key, public_key } => match secrets::get(agent, key, public_key).await {
            Ok(value) => say(writer, &value).await,
            Err(error) => refuse(writer, &error.to_string()).await,
        },
        Ask::Identity => {
            let identity = agent.identity.borrow().clone();
            match identity {
                Some(identity) => say(writer, &describe(&identity)).await,
                None => refuse(writer, "the host has not sent the identity of this VM yet").await,
            }
        }
        Ask::Watch => watch(agent, reader, writer).await,
    }
}

async fn say(writer: &mut OwnedWriteHalf, value: &Value) -> io::Result<()> {
    writer.write_all(format!("{value}\n").as_bytes()).await
}

async fn refuse(writer: &mut OwnedWriteHalf, error: &str) -> io::Result<()> {
    say(writer, &json!({ "error": error })).await
}

fn describe(identity: &Identity) -> Value {
    json!({
        "origin": match identity.origin() {
            Origin::Boot => "boot",
            Origin::Fork => "fork",
            Origin::Reset => "reset",
        },
        "name": identity.name,
        "forkId": identity.fork_id,
        "index": identity.index,
        "count": identity.count,
        "parent": identity.parent,
    })
}

async fn watch(agent: &Agent, reader: &mut Reader, writer: &mut OwnedWriteHalf) -> io::Result<()> {
    let mut identity = agent.identity.subscribe();
    loop {
        let now = identity.borrow_and_update().clone();
        if let Some(identity) = now {
            say(writer, &describe(&identity)).await?;
        }
        tokio::select! {
            changed = identity.changed() => if changed.is_err() { return Ok(()) },
            // No request may follow during a watch, so any input or the end of the connection ends
            // it.
            _ended = reader.fill_buf() => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

async fn exit(agent: &Agent, code: i32) -> Result<String, Broken> {
    let request = Request::from(request::What::Exit(Exit { code }));
    let stream = agent.wait_for_link().await?.open(&request)?;
    // The host answers only if the VM continues to run.
    Ok(match stream.hear::<Answer>().await? {
        Some(answer) => answer.error,
        None => "the host did not report why this VM continues to run".to_owned(),
    })
}

/// Marks a step. The checkpoint contains this function as it waits, so it returns again after each undo and in each fork.
/// It never returns in a temporary fork, which must not get the changes of later steps.
async fn checkpoint(agent: &Agent, message: &str, code: Option<i32>, step: String) -> Value {
    let message = format!("{message:.MAX_MESSAGE$}");
    let request = Request::from(request::What::Checkpoint(Checkpoint {
        message,
        code,
        step: Some(step),
    }));
    let before = agent.incarnation();

    let answer = async {
        agent
            .wait_for_link()
            .await?
            .open(&request)?
            .hear::<Answer>()
            .await
    }
    .await;

    // After a lost connection, only the next greeting says whether this is still the same run of the VM.
    let is_restored = agent.wait_for_link().await.is_ok() && agent.incarnation() != before;
    match answer {
        _ if is_restored && agent.purpose().is_some() => std::future::pending().await,
        _ if is_restored => json!({ "restored": true }),
        Ok(Some(Answer { error })) if error.is_empty() => json!({ "restored": false }),
        Ok(Some(Answer { error })) => json!({ "error": error }),
        Ok(None) => json!({ "error": Broken::Closed.to_string() }),
        Err(broken) => json!({ "error": broken.to_string() }),
    }
}

async fn wait(agent: &Agent, children: Vec<String>, writer: &mut OwnedWriteHalf) -> io::Result<()> {
    let request = Request::from(request::What::Wait(Wait { children }));
    let opened = match agent.wait_for_link().await {
        Ok(link) => link.open(&request),
        Err(broken) => Err(broken),
    };
    let stream = match opened {
        Ok(stream) => stream,
        Err(broken) => return refuse(writer, &broken.to_string()).await,
    };
    loop {
        match stream.hear::<Ended>().await {
            Ok(Some(ended)) if ended.error.is_empty() => {
                let reported = json!({
                    "name": ended.name,
                    "id": ended.id,
                    "code": ended.code,
                    "how": ended.how,
                });
                say(writer, &reported).await?;
            }
            Ok(Some(ended)) => return refuse(writer, &ended.error).await,
            Ok(None) => return say(writer, &json!({ "done": true })).await,
            Err(broken) => return refuse(writer, &broken.to_string()).await,
        }
    }
}

/// Requests a fork. This function continues in the parent and in each child, and finds out in which
/// of them it runs.
async fn fork(agent: &Agent, count: u32, name: String) -> Value {
    let mut bytes = [0; 14];
    if let Err(error) = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()) {
        return json!({ "error": error.to_string() });
    }
    let request: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();

    let (sender, mut child) = oneshot::channel();
    agent.me().forks.insert(request.clone(), sender);
    let fork_request = Fork {
        count,
        name,
        request: request.clone(),
    };

    let answer = loop {
        tokio::select! {
            // In a child, both branches can be ready. The child's identity decides.
            biased;
            identity = &mut child => break match identity {
                Ok(identity) => {
                    let mut reported = describe(&identity);
                    reported["role"] = json!("child");
                    reported
                }
                Err(_) => json!({ "error": FORKED_BY_OTHERS }),
            },
            forked = ask_for_fork(agent, &fork_request) => match forked {
                Ok(forked) => break answer_for_parent(&forked),
                // Repeat the request. Its id is the same, so the host does not fork again.
                Err(Broken::Lost(_)) => {}
                Err(broken) => break json!({ "error": broken.to_string() }),
            },
        }
    };

    agent.me().forks.remove(&request);
    answer
}

fn answer_for_parent(forked: &Forked) -> Value {
    if !forked.error.is_empty() {
        return json!({ "error": forked.error });
    }
    let children: Vec<Value> = forked
        .children
        .iter()
        .map(|child| json!({ "name": child.name, "id": child.id, "error": child.error }))
        .collect();
    json!({ "role": "parent", "children": children })
}

async fn ask_for_fork(agent: &Agent, fork_request: &Fork) -> Result<Forked, Broken> {
    let request = Request::from(request::What::Fork(fork_request.clone()));
    let stream = agent.wait_for_link().await?.open(&request)?;
    let forked = stream.hear::<Forked>().await?;
    forked
        .ok_or_else(|| Broken::Failed("the host did not report the result of the fork".to_owned()))
}
