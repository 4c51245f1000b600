//! The tools. Assistants read the comments of the tools and of their arguments.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rmcp::{
    ErrorData, RoleServer, ServerHandler,
    handler::server::{tool::ToolCallContext, wrapper::Parameters},
    model::{
        CallToolRequestParams, CallToolResponse, CallToolResult, Implementation,
        ServerCapabilities, ServerConfig,
    },
    schemars::{self, JsonSchema},
    service::RequestContext,
    tool, tool_handler, tool_router,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    api::{Api, Error, Transport},
    command::{MOST, TIMEOUT, run},
    history,
    screen::{self, Input, Screenshot},
};

/// Time limit of a pull or a boot, in seconds. An assistant with less patience cancels the call.
const CREATE_TIMEOUT: u32 = 3600;
/// Begins a script whose `$0` is a path: sets `$path`, with a leading `~` expanded as a shell does.
const EXPAND_PATH: &str = r#"case $0 in "~" | "~/"*) path=$HOME${0#"~"} ;; *) path=$0 ;; esac"#;
/// A script that writes its input to the file `$1`, wholly or not at all.
const REPLACE_FILE: &str = include_str!("../../../../proto/replace-file.sh");
/// Number of connections that an assistant is shown.
const CONNECTIONS: usize = 50;
/// Minutes without use after which a VM is deleted by default: assistants often forget to delete theirs.
const MINUTES: u32 = 60;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct List {}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Create {
    /// Name of the new VM: lower-case letters, digits and hyphens.
    name: String,
    /// Name of an image, from `list`, or `docker://NAME:TAG` for a public container image.
    image: String,
    /// Memory in MiB.
    memory_mib: Option<u32>,
    /// Most CPUs that forks of the VM can get. Default: 1.
    max_cpus: Option<u32>,
    /// Most memory in MiB that forks of the VM can get. Default: that of the VM.
    max_memory_mib: Option<u32>,
    /// Volumes to mount.
    volumes: Option<Vec<Mount>>,
    /// Minutes after which the VM is deleted, even in use. Default: when it has been unused for 60 minutes.
    minutes: Option<u32>,
    /// What the VM may connect to.
    network: Option<Network>,
    /// Give the VM a screen of 1280x800, a keyboard and a pointer, for `screenshot` and `input`.
    screen: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Wait {
    /// Name of the VM.
    vm: String,
    /// Also wait until a program accepts connections at this TCP port.
    port: Option<u16>,
    /// Seconds after which the call fails. Default: 60.
    seconds: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CreateVolume {
    /// Name of the new volume: letters, digits and hyphens.
    name: String,
    /// Limit for its files in MiB. Default: 10240, or less if your quota leaves less.
    size_mib: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DeleteVolume {
    /// Name of the volume.
    name: String,
}

#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct Mount {
    /// Absolute path in the VM.
    path: String,
    /// Name of a volume, from `list`.
    volume: String,
    /// The VM cannot change the files.
    #[serde(default)]
    read_only: bool,
}

/// A rule is an address, a range, a name or `*.name`, with an optional `:port`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct Network {
    /// What is open without a rule. Default with `allow`: none.
    egress: Option<Scope>,
    /// Rules for what is open in addition.
    allow: Option<Vec<String>>,
    /// Rules for what is closed in any case.
    deny: Option<Vec<String>>,
}

#[derive(Deserialize, JsonSchema)]
#[schemars(inline)]
#[serde(rename_all = "lowercase")]
enum Scope {
    All,
    Public,
    None,
}

impl Network {
    fn policy(self) -> Value {
        // The API cannot tell an empty list from none.
        let allows_nothing = self.allow.as_ref().is_some_and(Vec::is_empty);
        let scope =
            self.egress
                .or(allows_nothing.then_some(Scope::None))
                .map(|scope| match scope {
                    Scope::All => "EGRESS_SCOPE_ALL",
                    Scope::Public => "EGRESS_SCOPE_PUBLIC",
                    Scope::None => "EGRESS_SCOPE_NONE",
                });
        json!({
            "scope": scope.unwrap_or("EGRESS_SCOPE_UNSPECIFIED"),
            "allow": self.allow.unwrap_or_default(),
            "deny": self.deny.unwrap_or_default(),
        })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SetNetwork {
    /// Name of the VM.
    vm: String,
    network: Network,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connections {
    /// Name of the VM.
    vm: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Run {
    /// Name of the VM.
    vm: String,
    /// Command line for `sh -c`.
    command: String,
    /// Seconds after which the command is ended. Default: 60.
    seconds: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Read {
    /// Name of the VM.
    vm: String,
    /// Path of the file.
    path: String,
    /// Which 64 KiB of the file to read, from 0.
    part: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Write {
    /// Name of the VM.
    vm: String,
    /// Path of the file.
    path: String,
    /// The new content.
    text: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    /// Name of the VM.
    vm: String,
    /// Name of the snapshot.
    snapshot: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Fork {
    /// Name of a VM, a step such as `VM~3`, or `@` and the name of a snapshot.
    source: String,
    /// Number of copies. Default: 1.
    count: Option<u32>,
    /// CPUs of each copy, up to the source's `maxCpus`.
    cpus: Option<u32>,
    /// Memory of each copy in MiB, up to the source's `maxMemoryBytes`.
    memory_mib: Option<u32>,
    /// Volumes to mount, in addition to those of the source.
    volumes: Option<Vec<Mount>>,
    /// Minutes after which the copies are deleted, even in use. Default: when one has been unused for 60 minutes.
    minutes: Option<u32>,
    /// What the copies may connect to. Default: the same as their source.
    network: Option<Network>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Delete {
    /// Name of a VM, or `@` and the name of a snapshot.
    name: String,
}

/// The server of one assistant.
#[derive(Clone)]
pub struct Tools(pub(crate) Api);

impl Tools {
    pub fn new(transport: impl Transport) -> Self {
        Self(Api::new(transport))
    }
}

#[tool_router]
impl Tools {
    /// Lists the steps and snapshots that led to a VM or a snapshot, newest first. For `omitted` ones, ask for the last
    /// `reference`.
    #[tool(annotations(read_only_hint = true))]
    async fn log(&self, Parameters(args): Parameters<history::Log>) -> Result<String, Error> {
        Ok(history::log(&self.0, args).await?.to_string())
    }

    /// Compares the files, programs and listening ports of two VMs or snapshots. If `omitted` is not 0, give a path.
    #[tool(annotations(read_only_hint = true))]
    async fn diff(&self, Parameters(args): Parameters<history::Diff>) -> Result<String, Error> {
        Ok(history::diff(&self.0, args).await?.to_string())
    }

    /// Merges the files that a fork has changed into another VM, as `git merge` would. `undo` takes it back. Check `written`
    /// and `conflicts`.
    #[tool]
    async fn apply(&self, Parameters(args): Parameters<history::Apply>) -> Result<String, Error> {
        Ok(history::apply(&self.0, args).await?.to_string())
    }

    /// Makes a VM save its state after each `run`, `write_file` and `input`, for `undo`, `bisect` and `diff`.
    #[tool(annotations(destructive_hint = false))]
    async fn set_checkpoints(
        &self,
        Parameters(args): Parameters<history::SetCheckpoints>,
    ) -> Result<String, Error> {
        Ok(history::set_checkpoints(&self.0, args).await?.to_string())
    }

    /// Takes back the last steps of a VM with checkpoints: files, processes and memory, but not volumes or effects outside
    /// the VM.
    #[tool]
    async fn undo(&self, Parameters(args): Parameters<history::Undo>) -> Result<String, Error> {
        Ok(history::undo(&self.0, args).await?.to_string())
    }

    /// Finds the step since which a command fails, by running it in temporary forks. Exit code 125 skips a step.
    #[tool]
    async fn bisect(&self, Parameters(args): Parameters<history::Bisect>) -> Result<String, Error> {
        Ok(history::bisect(&self.0, args).await?.to_string())
    }

    /// Like `run`, in a temporary fork without a network, so that the source does not change. Use it as a dry run.
    #[tool]
    async fn run_in_fork(
        &self,
        Parameters(args): Parameters<history::DryRun>,
    ) -> Result<String, Error> {
        Ok(history::dry_run(&self.0, args).await?.to_string())
    }

    /// Lists the images, VMs, snapshots and volumes that you can use.
    #[tool(annotations(read_only_hint = true))]
    async fn list(&self, Parameters(List {}): Parameters<List>) -> Result<String, Error> {
        let mut lists = json!({});
        for (method, field) in [
            ("ImageService/ListImages", "images"),
            ("VmService/ListVms", "vms"),
            ("SnapshotService/ListSnapshots", "snapshots"),
            ("VolumeService/ListVolumes", "volumes"),
        ] {
            let mut all = Vec::new();
            let listed = self
                .0
                .stream(method, &[json!({})], &mut |part| {
                    if field == "volumes" {
                        all.extend(volume_briefs(&part[field]));
                    } else {
                        all.extend(briefs(&part[field]));
                    }
                })
                .await;

            listed?;
            lists[field] = all.into();
        }
        Ok(lists.to_string())
    }

    /// Boots a Linux VM from an image. `fork` is much faster if a fitting VM or snapshot exists. If the call times out
    /// during the boot, use `wait`.
    #[tool(annotations(destructive_hint = false))]
    async fn create(&self, Parameters(new): Parameters<Create>) -> Result<String, Error> {
        let api = self.0.within(CREATE_TIMEOUT);
        let image = match new.image.strip_prefix("docker://") {
            Some(reference) => {
                let pulled = api
                    .call("ArchiveService/PullImage", json!({"reference": reference}))
                    .await?;
                pulled["image"]["name"].clone()
            }
            None => new.image.into(),
        };

        let request = json!({
            "name": new.name,
            "image": image,
            "memoryBytes": new.memory_mib.map(bytes),
            "maxCpus": new.max_cpus,
            "maxMemoryBytes": new.max_memory_mib.map(bytes),
            "volumes": new.volumes,
            "keep": keep(new.minutes),
            "wait": true,
            "screen": (new.screen == Some(true)).then(|| json!({"width": 1280, "height": 800})),
            "network": {"egress": new.network.map(Network::policy)},
            "renewsTtl": new.minutes.is_none(),
        });
        let created = api.call("VmService/CreateVm", request);
        Ok(brief(&created.await?).to_string())
    }

    /// Waits until a VM has booted, or until its server listens.
    #[tool(annotations(read_only_hint = true))]
    async fn wait(&self, Parameters(args): Parameters<Wait>) -> Result<String, Error> {
        let request = match args.port {
            Some(port) => json!({"vm": args.vm, "until": "WAIT_FOR_PORT", "port": port}),
            None => json!({"vm": args.vm, "until": "WAIT_FOR_RUNNING"}),
        };
        let api = self.0.within(args.seconds.unwrap_or(TIMEOUT));
        Ok(brief(&api.call("VmService/WaitVm", request).await?).to_string())
    }

    /// Creates a directory that outlives VMs, for `volumes` of `create` and `fork`. All VMs that mount it, and their forks,
    /// share its files. Snapshots do not contain them.
    #[tool(annotations(destructive_hint = false))]
    async fn create_volume(
        &self,
        Parameters(new): Parameters<CreateVolume>,
    ) -> Result<String, Error> {
        let request = json!({"name": new.name, "limitBytes": new.size_mib.map(bytes)});
        Ok(brief(&self.0.call("VolumeService/CreateVolume", request).await?).to_string())
    }

    /// Deletes a volume that no VM mounts, with all its files. Nothing can bring them back.
    #[tool]
    async fn delete_volume(
        &self,
        Parameters(DeleteVolume { name }): Parameters<DeleteVolume>,
    ) -> Result<String, Error> {
        let request = json!({"volume": name});
        Ok(self
            .0
            .call("VolumeService/DeleteVolume", request)
            .await?
            .to_string())
    }

    /// Runs a shell command as root in a VM. Returns how it ended, and the last 64 KiB of each output.
    #[tool]
    async fn run(&self, Parameters(args): Parameters<Run>) -> Result<String, Error> {
        let seconds = args.seconds.unwrap_or(TIMEOUT);
        Ok(run(
            &self.0,
            &args.vm,
            &["sh", "-c", &args.command],
            &args.command,
            b"",
            seconds,
        )
        .await?
        .report()
        .to_string())
    }

    /// Reads 64 KiB of a file in a VM, as `text` or else as `base64`. If `more` is true, read the next part. Text
    /// ends with a whole character, so the next part skips the rest of that character (`skippedBytes`).
    #[tool(annotations(read_only_hint = true))]
    async fn read_file(&self, Parameters(args): Parameters<Read>) -> Result<String, Error> {
        let part = u64::from(args.part.unwrap_or(0));
        let range = format!("bs={MOST} skip={part} count=1 iflag=fullblock");
        let content = read_range(&self.0, &args, &range).await?;
        let more = content.len() == MOST;

        // A character that crosses the border between two parts belongs to the first.
        let skipped = begun_earlier(&content, part > 0);
        let mut whole = content[skipped..].to_vec();
        if more && str::from_utf8(&whole).is_err_and(|error| error.error_len().is_none()) {
            let next = (part + 1) * MOST as u64;
            let start = read_range(&self.0, &args, &format!("bs=1 skip={next} count=3")).await?;
            whole.extend(&start[..begun_earlier(&start, true)]);
        }

        Ok(match str::from_utf8(&whole) {
            Ok(text) if skipped > 0 => json!({"text": text, "more": more, "skippedBytes": skipped}),
            Ok(text) => json!({"text": text, "more": more}),
            Err(_) => json!({"base64": BASE64_STANDARD.encode(&content), "more": more}),
        }
        .to_string())
    }

    /// Creates or replaces a text file in a VM. Creates missing directories.
    #[tool]
    async fn write_file(&self, Parameters(args): Parameters<Write>) -> Result<String, Error> {
        let script = format!(
            r#"{EXPAND_PATH}; set -- "$path"; mkdir -p -- "$(dirname -- "$1")" || exit
            {REPLACE_FILE}"#
        );
        let argv = ["sh", "-c", &script, &args.path];
        let step = format!("(upload) {}", args.path);
        run(
            &self.0,
            &args.vm,
            &argv,
            &step,
            args.text.as_bytes(),
            TIMEOUT,
        )
        .await?
        .successful()?;
        Ok(json!({"bytes": args.text.len()}).to_string())
    }

    /// Shows the screen of a VM that has one.
    #[tool(annotations(read_only_hint = true))]
    async fn screenshot(
        &self,
        Parameters(args): Parameters<Screenshot>,
    ) -> Result<CallToolResult, Error> {
        screen::screenshot(&self.0, args).await
    }

    /// Clicks, drags, scrolls, presses keys and types in a VM with a screen. Then shows the screen, once it is still.
    #[tool]
    async fn input(&self, Parameters(args): Parameters<Input>) -> Result<CallToolResult, Error> {
        screen::input(&self.0, args).await
    }

    /// Saves a VM's memory, processes and disk under a name, for `reset` and `fork`. The VM continues to run.
    #[tool(annotations(destructive_hint = false))]
    async fn snapshot(&self, Parameters(args): Parameters<Snapshot>) -> Result<String, Error> {
        let request = json!({"vm": args.vm, "name": args.snapshot});
        Ok(brief(
            &self
                .0
                .call("SnapshotService/CreateSnapshot", request)
                .await?,
        )
        .to_string())
    }

    /// Makes independent running copies of a VM or snapshot, to try several things from the same state. Only volumes
    /// are not copied: the copies share them with their source.
    #[tool(annotations(destructive_hint = false))]
    async fn fork(&self, Parameters(args): Parameters<Fork>) -> Result<String, Error> {
        let request = json!({
            "source": args.source,
            "count": args.count.unwrap_or(1),
            "cpus": args.cpus,
            "memoryBytes": args.memory_mib.map(bytes),
            "volumes": args.volumes,
            "keep": keep(args.minutes),
            "egress": args.network.map(Network::policy),
            "renewsTtl": args.minutes.is_none(),
        });
        let mut forked = self.0.call("VmService/Fork", request).await?;
        copy_warnings_to_children(&mut forked);
        Ok(briefs(&forked["children"]).collect::<Value>().to_string())
    }

    /// Puts a VM back to a snapshot. Everything that happened in the VM since then is lost. Volumes are not put back.
    #[tool]
    async fn reset(&self, Parameters(args): Parameters<Snapshot>) -> Result<String, Error> {
        let request = json!({"vm": args.vm, "snapshot": args.snapshot});
        Ok(brief(&self.0.call("VmService/ResetVm", request).await?["vm"]).to_string())
    }

    /// Changes what a running VM may connect to, and ends other connections. `egress` or `allow` replaces all rules;
    /// `deny` alone adds to them.
    #[tool]
    async fn set_network(&self, Parameters(args): Parameters<SetNetwork>) -> Result<String, Error> {
        let request = json!({"vm": args.vm, "policy": args.network.policy()});
        Ok(self.0.call("EgressService/SetEgress", request).await?["network"].to_string())
    }

    /// Lists the last connections that a VM was allowed and refused, with the rule. Use it when a download fails.
    #[tool(annotations(read_only_hint = true))]
    async fn connections(
        &self,
        Parameters(Connections { vm }): Parameters<Connections>,
    ) -> Result<String, Error> {
        let answer = self
            .0
            .call("EgressService/ReadConnections", json!({"vm": vm}))
            .await?;
        let all = answer["connections"]
            .as_array()
            .map_or(&[][..], Vec::as_slice);
        Ok(json!(all[all.len().saturating_sub(CONNECTIONS)..]).to_string())
    }

    /// Deletes a VM with its disk, or a snapshot.
    #[tool]
    async fn delete(
        &self,
        Parameters(Delete { name }): Parameters<Delete>,
    ) -> Result<String, Error> {
        let (method, request) = match name.strip_prefix('@') {
            Some(snapshot) => (
                "SnapshotService/DeleteSnapshot",
                json!({"snapshot": snapshot}),
            ),
            None => ("VmService/DeleteVm", json!({"vm": name, "force": true})),
        };
        Ok(self.0.call(method, request).await?.to_string())
    }
}

#[tool_handler]
impl ServerHandler for Tools {
    /// A cancelled call closes its request to the gateway, which ends its program.
    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let cancel = context.ct.clone();
        let router = Self::tool_router();
        let call = router.call(ToolCallContext::new(self, request, context));
        cancel
            .run_until_cancelled(call)
            .await
            .unwrap_or_else(|| Err(ErrorData::internal_error("the call was cancelled", None)))
    }

    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("forkypig", env!("CARGO_PKG_VERSION")))
            .with_instructions(
                "Linux VMs that can be copied while they run. Turn on checkpoints to be able to undo each step.",
            )
    }
}

/// Reads a part of a guest's file. `range` has the operands for `dd`.
async fn read_range(api: &Api, file: &Read, range: &str) -> Result<Vec<u8>, Error> {
    let script = format!(r#"{EXPAND_PATH}; dd if="$path" {range}"#);
    let argv = ["sh", "-c", &script, &file.path];
    let outcome = run(api, &file.vm, &argv, "", b"", TIMEOUT).await?;
    Ok(outcome.successful()?.output)
}

fn bytes(mib: u32) -> u64 {
    u64::from(mib) << 20
}

fn keep(minutes: Option<u32>) -> Value {
    json!({"ttlMs": u64::from(minutes.unwrap_or(MINUTES)) * 60_000})
}

/// The few fields of an object that matter to an assistant.
fn brief(object: &Value) -> Value {
    let fields = [
        "name",
        "state",
        "image",
        "maxCpus",
        "maxMemoryBytes",
        "volumes",
        "screen",
        "readOnly",
        "expiresAt",
        "reason",
        "error",
        "failedSteps",
        "warnings",
    ]
    .into_iter();
    fields
        .filter_map(|field| Some((field, object.get(field)?.clone())))
        .collect()
}

/// Gives each child of a fork the warnings that `fpagent fork` prints, because the tool's result is only the list of children.
fn copy_warnings_to_children(forked: &mut Value) {
    let common = forked["warnings"].as_array().cloned().unwrap_or_default();
    for child in forked["children"].as_array_mut().into_iter().flatten() {
        let mut warnings = common.clone();
        // The two times are equal only if no guest agent was asked.
        let has_problem = child["error"].is_string() || child["failedSteps"].is_array();
        if !has_problem && child["readyMs"] == child["runningMs"] {
            warnings.push("no guest agent has answered, so this fork may keep its parent's name, keys and random numbers".into());
        }
        if !warnings.is_empty() {
            child["warnings"] = warnings.into();
        }
    }
}

/// Describes volumes under `OWNER/NAME`, because a name alone never finds a shared one.
fn volume_briefs(list: &Value) -> impl Iterator<Item = Value> {
    list.as_array().into_iter().flatten().map(|volume| {
        let owner = volume["owner"].as_str().unwrap_or_default();
        let name = volume["name"].as_str().unwrap_or_default();
        let mut described = brief(volume);
        described["name"] = format!("{owner}/{name}").into();
        described
    })
}

/// Returns how many bytes at the start of a part belong to the last character of the part before it.
fn begun_earlier(part: &[u8], has_part_before: bool) -> usize {
    part.iter()
        .take(3)
        .take_while(|byte| has_part_before && **byte & 0xc0 == 0x80)
        .count()
}

/// Describes the objects of a list that have a name, except the cache of builds.
fn briefs(list: &Value) -> impl Iterator<Item = Value> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter(|one| {
            let name = one["name"].as_str();
            name.is_some_and(|name| !name.starts_with(proto::BUILD_PREFIX))
        })
        .map(brief)
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        io::Write as _,
        process::{Command, Stdio},
    };

    use super::REPLACE_FILE;

    #[test]
    fn a_file_is_replaced_only_by_a_complete_input() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kept");
        fs::write(&path, "old").unwrap();
        // More than a pipe holds, so the script is reading when the write returns.
        let text = "new".repeat(1 << 20);

        for is_cancelled in [true, false] {
            let mut shell = Command::new("sh");
            shell.args(["-c", REPLACE_FILE, "sh"]).arg(&path);
            let mut shell = shell.stdin(Stdio::piped()).spawn().unwrap();
            shell
                .stdin
                .as_mut()
                .unwrap()
                .write_all(text.as_bytes())
                .unwrap();
            if is_cancelled {
                shell.kill().unwrap();
            }
            shell.wait().unwrap();
            assert!(fs::read_to_string(&path).unwrap() == if is_cancelled { "old" } else { &text });
        }
    }

    #[test]
    fn a_file_keeps_its_content_if_the_new_one_does_not_fit() {
        let folder = tempfile::tempdir().unwrap();
        let script = r#"mount -t tmpfs -o size=1m small "$0" && cd "$0" && printf old >kept &&
            ! head -c 600000 /dev/zero | sh -c "$1" sh kept &&
            ! head -c 2000000 /dev/zero | sh -c "$1" sh new && cat kept && ls -A"#;
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-c", script]);
        let output = shell.arg(folder.path()).arg(REPLACE_FILE).output().unwrap();
        assert!(
            output.stdout == b"oldkept\n",
            "{} bytes",
            output.stdout.len()
        );
    }
}
