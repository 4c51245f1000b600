//! The QMP commands that are used, and the used fields of their answers.
//!
//! They are described here because the complete set of QMP's types takes a minute to compile. Optional fields are left
//! out if they have QEMU's default. Values that a newer QEMU may add, such as another [`RunState`], become `Other`.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

use crate::screen::{InputEvent, Stroke};

/// A command. It is serialized as the command's arguments.
pub trait QmpCommand: Serialize {
    /// QMP's name of the command.
    const NAME: &'static str;
    /// What QEMU returns.
    type Answer: DeserializeOwned;
}

/// The answer of commands that return nothing.
#[derive(Debug, Deserialize)]
pub struct Done {}

macro_rules! commands {
    ($($command:ty = $name:literal -> $answer:ty;)*) => {
        $(impl QmpCommand for $command {
            const NAME: &'static str = $name;
            type Answer = $answer;
        })*
    };
}

commands! {
    AddClient = "add_client" -> Done;
    BlockResize = "block_resize" -> Done;
    BlockSetIoThrottle = "block_set_io_throttle" -> Done;
    BlockStream = "block-stream" -> Done;
    BlockdevAdd = "blockdev-add" -> Done;
    BlockdevDel = "blockdev-del" -> Done;
    BlockdevReopen = "blockdev-reopen" -> Done;
    BlockdevSetActive = "blockdev-set-active" -> Done;
    BlockdevSnapshot = "blockdev-snapshot" -> Done;
    Cont = "cont" -> Done;
    DeviceAdd = "device_add" -> Done;
    DeviceDel = "device_del" -> Done;
    GetFd = "getfd" -> Done;
    HumanMonitorCommand = "human-monitor-command" -> String;
    JobDismiss = "job-dismiss" -> Done;
    JobFinalize = "job-finalize" -> Done;
    MigrateIncoming = "migrate-incoming" -> Done;
    MigrateSetCapabilities = "migrate-set-capabilities" -> Done;
    QmpCapabilities = "qmp_capabilities" -> Done;
    QomList = "qom-list" -> Vec<Property>;
    QomSet = "qom-set" -> Done;
    QueryBlock = "query-block" -> Vec<BlockDevice>;
    QueryBlockstats = "query-blockstats" -> Vec<NodeStatistics>;
    QueryCpuModelExpansion = "query-cpu-model-expansion" -> ExpandedCpu;
    QueryJobs = "query-jobs" -> Vec<Job>;
    QueryMigrate = "query-migrate" -> Migration;
    QueryRamblock = "x-query-ramblock" -> Text;
    QueryStatus = "query-status" -> Status;
    SaveDevicesState = "xen-save-devices-state" -> Done;
    Screendump = "screendump" -> Done;
    SendInput = "input-send-event" -> Done;
    Stop = "stop" -> Done;
    SystemPowerdown = "system_powerdown" -> Done;
}

/// Ends the negotiation of capabilities, which is the first thing in every session.
#[derive(Debug, Serialize)]
pub struct QmpCapabilities;

/// Stops the guest's processors.
#[derive(Debug, Serialize)]
pub struct Stop;

/// Lets the guest's processors run.
#[derive(Debug, Serialize)]
pub struct Cont;

/// Presses the power button.
#[derive(Debug, Serialize)]
pub struct SystemPowerdown;

/// Asks whether the guest runs.
#[derive(Debug, Serialize)]
pub struct QueryStatus;

/// The answer to [`QueryStatus`].
#[derive(Debug, Deserialize)]
pub struct Status {
    /// Whether the guest runs, or why not.
    pub status: RunState,
}

/// Whether a guest runs, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunState {
    Running,
    /// QEMU stopped it because of an error while reading or writing a disk.
    IoError,
    /// QEMU stopped it because the accelerator failed.
    InternalError,
    /// It does not run for another reason.
    #[serde(other)]
    Other,
}

/// Writes the screen's picture to a file, as PPM.
#[derive(Debug, Serialize)]
pub struct Screendump {
    pub filename: &'static str,
}

/// Changes the keyboard and the pointer. The guest sees all events at once.
#[derive(Debug, Serialize)]
pub struct SendInput {
    events: Vec<Value>,
}

impl SendInput {
    pub fn of(input: &[InputEvent]) -> Self {
        let mut events = Vec::new();
        for event in input {
            match *event {
                InputEvent::Key(key, stroke) => {
                    let key = json!({"type": "number", "data": key.0});
                    let down = stroke == Stroke::Press;
                    events.push(json!({"type": "key", "data": {"key": key, "down": down}}));
                }
                InputEvent::Button(button, stroke) => {
                    let down = stroke == Stroke::Press;
                    events.push(json!({"type": "btn", "data": {"button": button, "down": down}}));
                }
                InputEvent::Move(to) => events.extend([
                    json!({"type": "abs", "data": {"axis": "x", "value": to.x}}),
                    json!({"type": "abs", "data": {"axis": "y", "value": to.y}}),
                ]),
            }
        }
        Self { events }
    }
}

/// Names the descriptor that comes with the command: see [`super::Qmp::pass`].
#[derive(Debug, Serialize)]
pub struct GetFd {
    pub fdname: &'static str,
}

/// Gives a server of QEMU a connected socket, which [`GetFd`] has named.
#[derive(Debug, Serialize)]
pub struct AddClient {
    pub protocol: &'static str,
    pub fdname: &'static str,
}

/// Adds a block node. Takes its options as JSON in the same form as the command line, so that [`crate::spec`] is the
/// only place that describes disks.
#[derive(Debug, Clone, Serialize)]
#[serde(transparent)]
pub struct BlockdevAdd(pub Value);

/// Changes the options of block nodes. Takes them as JSON in the same form as the command line.
#[derive(Debug, Clone, Serialize)]
pub struct BlockdevReopen {
    /// The options of each node.
    pub options: Vec<Value>,
}

/// Opens or closes all block nodes for other processes (since QEMU 10.0).
#[derive(Debug, Clone, Serialize)]
pub struct BlockdevSetActive {
    /// Whether this process uses the nodes. If not, another process may use the files.
    pub active: bool,
}

/// Removes a block node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlockdevDel {
    pub node_name: String,
}

/// Puts an overlay on top of a disk.
#[derive(Debug, Serialize)]
pub struct BlockdevSnapshot {
    /// The node that is the top so far.
    pub node: String,
    /// The new top.
    pub overlay: String,
}

/// Starts a job that copies the content of a node's backing files into the node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlockStream {
    /// Name of the job.
    pub job_id: String,
    /// The node.
    pub device: String,
    /// The backing file whose content is not copied. `None` copies everything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base_node: Option<String>,
    /// The backing file's path that is written to the node's file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backing_file: Option<String>,
    /// Maximum speed, bytes per second.
    pub speed: u64,
    /// Whether QEMU changes the graph of block nodes as soon as the data is copied, without [`JobFinalize`].
    pub auto_finalize: bool,
    /// Whether QEMU forgets the job when it has ended.
    pub auto_dismiss: bool,
}

/// Changes the size of a block node, and notifies the guest if its disk uses the node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlockResize {
    pub node_name: String,
    /// The new size, bytes.
    pub size: u64,
}

/// Limits the bytes (`bps`) and operations (`iops`) a second of a disk. 0 means no limit. QEMU requires all six values.
#[derive(Debug, Default, Serialize)]
pub struct BlockSetIoThrottle {
    /// The device's path below `/machine/peripheral`.
    pub id: String,
    /// The disks of a group share their limits.
    pub group: &'static str,
    pub bps: u64,
    pub bps_rd: u64,
    pub bps_wr: u64,
    pub iops: u64,
    pub iops_rd: u64,
    pub iops_wr: u64,
}

/// Asks for all jobs.
#[derive(Debug, Serialize)]
pub struct QueryJobs;

/// A job.
#[derive(Debug, Deserialize)]
pub struct Job {
    /// Its name.
    pub id: String,
    /// Its state.
    pub status: JobStatus,
    /// Why it failed.
    pub error: Option<String>,
}

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobStatus {
    /// It has copied all data, and waits for [`JobFinalize`].
    Pending,
    /// It has ended, successfully or not, and waits for [`JobDismiss`].
    Concluded,
    /// It is still working.
    #[serde(other)]
    Other,
}

/// Lets a pending job change the graph of block nodes. The job has ended when QEMU answers.
#[derive(Debug, Serialize)]
pub struct JobFinalize {
    /// Name of the job.
    pub id: String,
}

/// Removes a job that has ended.
#[derive(Debug, Serialize)]
pub struct JobDismiss {
    /// Name of the job.
    pub id: String,
}

/// Asks for the machine's disks.
#[derive(Debug, Serialize)]
pub struct QueryBlock;

/// A disk as the guest sees it.
#[derive(Debug, Deserialize)]
pub struct BlockDevice {
    /// Its content.
    pub inserted: Option<Medium>,
}

/// The content of a disk.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Medium {
    /// The top block node.
    pub node_name: Option<String>,
    /// The file behind it.
    pub image: ImageInfo,
}

/// A disk's file.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ImageInfo {
    /// Size as the guest sees it, bytes.
    pub virtual_size: u64,
}

/// Asks for the statistics of all block nodes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct QueryBlockstats {
    /// Whether the answer contains all nodes, or only those of devices.
    pub query_nodes: bool,
}

/// The statistics of a block node.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NodeStatistics {
    pub node_name: Option<String>,
    pub stats: Traffic,
}

/// What the guest has done with a block device. All zeros for a node.
#[derive(Debug, Deserialize)]
pub struct Traffic {
    pub wr_bytes: u64,
}

/// Asks for the guest's RAM blocks.
#[derive(Debug, Serialize)]
pub struct QueryRamblock;

/// A table for people.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Text {
    /// Its lines.
    pub human_readable_text: String,
}

/// Executes a command of the monitor for people.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct HumanMonitorCommand {
    /// The command with its arguments.
    pub command_line: String,
}

/// Asks for the features of a CPU model. The words of the process's option `-cpu` apply to the model of that option.
#[derive(Debug, Serialize)]
pub struct QueryCpuModelExpansion {
    #[serde(rename = "type")]
    kind: &'static str,
    model: CpuModel,
}

impl QueryCpuModelExpansion {
    pub fn of(name: &str) -> Self {
        let model = CpuModel {
            name: name.to_owned(),
            props: Map::new(),
        };
        // A `full` expansion also has aliases, and settings that are no features.
        Self {
            kind: "static",
            model,
        }
    }
}

/// A CPU model with all its features.
#[derive(Debug, Deserialize)]
pub struct ExpandedCpu {
    pub model: CpuModel,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CpuModel {
    #[serde(default)]
    name: String,
    /// The features are those with a boolean value.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub props: Map<String, Value>,
}

/// Asks for the properties of an object.
#[derive(Debug, Serialize)]
pub struct QomList {
    /// Path of the object.
    pub path: String,
}

/// A property of an object.
#[derive(Debug, Deserialize)]
pub struct Property {
    pub name: String,
}

/// Sets a property of an object.
#[derive(Debug, Serialize)]
pub struct QomSet {
    /// Path of the object.
    pub path: String,
    pub property: String,
    pub value: Value,
}

/// Adds a device. Takes its options as JSON in the same form as the command line.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct DeviceAdd(pub Value);

/// Asks the guest to release a device.
#[derive(Debug, Serialize)]
pub struct DeviceDel {
    /// Name of the device.
    pub id: String,
}

/// Writes the state of the devices, without the guest's memory, to a file.
#[derive(Debug, Serialize)]
pub struct SaveDevicesState {
    /// Path of the file.
    pub filename: String,
    /// Whether another process continues the guest. If so, QEMU releases the disks.
    pub live: bool,
}

/// Turns features of migrations on or off.
#[derive(Debug, Serialize)]
pub struct MigrateSetCapabilities {
    /// The features.
    pub capabilities: Vec<Capability>,
}

/// A feature of migrations.
#[derive(Debug, Serialize)]
pub struct Capability {
    /// Its name.
    pub capability: &'static str,
    /// Whether it is on.
    pub state: bool,
}

/// Loads a machine's state.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct MigrateIncoming {
    /// Where the state comes from.
    pub uri: String,
    /// Whether the process ends if the state cannot be loaded (since QEMU 9.1).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_on_error: Option<bool>,
}

/// Asks for the result of loading a machine's state.
#[derive(Debug, Serialize)]
pub struct QueryMigrate;

/// The answer to [`QueryMigrate`].
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Migration {
    /// Why it failed.
    pub error_desc: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn arguments_have_qmps_names_and_defaults_are_left_out() {
        let stream = BlockStream {
            job_id: "job".into(),
            device: "node".into(),
            base_node: None,
            backing_file: None,
            speed: 7,
            auto_finalize: false,
            auto_dismiss: false,
        };
        assert_eq!(
            to_value(stream).unwrap(),
            json!({"job-id": "job", "device": "node", "speed": 7, "auto-finalize": false, "auto-dismiss": false})
        );
        let load = MigrateIncoming {
            uri: "file:a".into(),
            exit_on_error: Some(false),
        };
        assert_eq!(
            to_value(load).unwrap(),
            json!({"uri": "file:a", "exit-on-error": false})
        );
    }

    #[test]
    fn answers_of_newer_versions_are_read() {
        let status: Status =
            from_value(json!({"status": "from-the-future", "running": false, "more": 1})).unwrap();
        assert_eq!(status.status, RunState::Other);
        let job = json!({"id": "a", "type": "stream", "status": "from-the-future"});
        let job: Job = from_value(job).unwrap();
        assert_eq!((job.status, job.error), (JobStatus::Other, None));
    }
}
