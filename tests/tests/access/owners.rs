//! Owners: an object of another owner looks in every call as if it did not exist, until it is shared.

use std::{collections::BTreeSet, fs, thread};

use anyhow::{Context as _, ensure};
use harness::{
    channels,
    cluster::{Cluster, TIMEOUT},
    fpagent::Answer,
    raw::call,
    users::Users,
    wait_for,
};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use tonic::Code;

/// An agent and its users.
struct World {
    cluster: Cluster,
    users: Users,
}

impl World {
    /// Ann and Bob are operators. Al is another operator of Ann's owner, and Vic is a viewer of Bob's.
    fn start() -> anyhow::Result<Self> {
        let cluster = Cluster::start(1)?;
        let users = [
            ("ann", "operator", "ann"),
            ("al", "operator", "ann"),
            ("bob", "operator", "bob"),
            ("vic", "viewer", "bob"),
        ];
        let users = Users::of(&cluster, &users)?;
        let kernel = cluster.folder().join("kernel");
        fs::write(&kernel, b"\x7fELF and nothing else")?;
        Ok(Self { cluster, users })
    }

    /// Runs a command through the Unix socket.
    fn local(&self, args: &[&str]) -> anyhow::Result<Value> {
        self.cluster.node(1).json(args)
    }

    fn run_as(&self, name: &str, args: &[&str]) -> anyhow::Result<Answer> {
        self.users.run(self.cluster.node(1), name, args)
    }

    fn json_as(&self, name: &str, args: &[&str]) -> anyhow::Result<Value> {
        self.users.json(self.cluster.node(1), name, args)
    }

    /// Returns the names in a list that the user `name` sees.
    fn listed(&self, name: &str, what: &str) -> anyhow::Result<Vec<String>> {
        let listed = self.json_as(name, &[what, "ls"])?;
        let items = listed["items"].as_array().context("no items")?;
        let named = |item: &Value| item["name"].as_str().unwrap_or_default().to_owned();
        Ok(items.iter().map(named).collect())
    }

    fn import(&self, name: &str, image: &str) -> anyhow::Result<()> {
        let kernel = self.cluster.folder().join("kernel");
        let kernel = kernel.to_str().context("the path is not UTF-8")?;
        self.run_as(name, &["image", "import", image, "--kernel", kernel])?
            .success()
    }

    fn digest(&self) -> anyhow::Result<String> {
        let status = self.local(&["status"])?;
        let digest = status["stateDigest"].as_str().context("no digest")?;
        Ok(digest.to_owned())
    }

    /// Counts the audit lines of `who` for the method `path` that name an object and contain `outcome`.
    fn audited(&self, who: &str, path: &str, outcome: &str) -> anyhow::Result<usize> {
        let log = fs::read_to_string(self.cluster.node(1).data.join("audit.log"))?;
        let mut count = 0;
        for line in log.lines() {
            let line: Value = serde_json::from_str(line)?;
            let text = |field: &str| line[field].as_str().unwrap_or_default();
            let is_it = text("who") == who && text("call") == path && !text("about").is_empty();
            count += usize::from(is_it && text("outcome").contains(outcome));
        }
        Ok(count)
    }
}

/// Ids of Ann's objects.
struct Theirs {
    vm: String,
    image: String,
    volume: String,
}

impl Theirs {
    /// Replaces these ids in `text` by one that never existed.
    fn replace_ids(&self, text: &str) -> String {
        let ids = [&self.vm, &self.image, &self.volume];
        ids.iter().fold(text.to_owned(), |text, id| {
            text.replace(*id, "7ZZZZZZZZZZZZZZZZZZZZZZZZZ")
        })
    }
}

/// Creates an image, a volume and a VM for Ann. The VM fails, because the image has no real kernel. These tests do not
/// need a guest.
fn anns(world: &World) -> anyhow::Result<Theirs> {
    world.import("ann", "none")?;
    let image = world.json_as("ann", &["image", "show", "none"])?;
    let vm = world.json_as(
        "ann",
        &["vm", "create", "web", "--image", "none", "--group", "app"],
    )?;
    world.cluster.wait_vm(1, "ann/web", "failed")?;
    let id = |object: &Value| object["id"].as_str().unwrap_or_default().to_owned();
    Ok(Theirs {
        vm: id(&vm),
        image: id(&image),
        volume: id(&world.json_as("ann", &["volume", "create", "data"])?),
    })
}

/// Methods that name no object with an owner. They concern the cluster, or list what the caller may see.
const NAMELESS: &[&str] = &[
    "EgressService/SetEgressLimit",
    "EgressService/ListEgressLimits",
    "EgressService/CreateSecret",
    "EgressService/ListSecrets",
    "ClusterService/",
    "NodeService/",
    "DeviceService/",
    "SpaceService/",
    "StoreService/",
    "JoinService/",
    "SessionService/",
    "ImageService/ImportImage",
    "ImageService/ListImages",
    "VmService/ListVms",
    "VmService/ListGroups",
    "SnapshotService/ListSnapshots",
    "OperationService/ListOperations",
    "OwnerService/ListQuotas",
    "OwnerService/SetIsolationLimit",
    "OwnerService/ListIsolationLimits",
    "LeaseService/CreateLease",
    "LeaseService/ListLeases",
    "MapService/ListMaps",
    "VolumeService/CreateVolume",
    "VolumeService/ListVolumes",
    "TemplateService/CreateBuild",
    "TemplateService/ListBuilds",
    "ArchiveService/ImportSnapshot",
    "ArchiveService/PullSnapshot",
    "ArchiveService/PullImage",
    "ArchiveService/ResolveTag",
    "ImageService/ReadGuestFiles",
    // These name files by their hashes: see `shared_layers` among the tests of guests.
    "ImageService/FindImageFiles",
    "ImageService/ReadOutline",
    // Only for administrators.
    "GatewayService/CreateKey",
    "GatewayService/ListKeys",
    "GatewayService/RevokeKey",
    "OwnerService/SetQuota",
    "OwnerService/DeleteQuota",
];

/// Returns requests for `call` that name Ann's objects, one for each field that can name an object.
fn naming(call: &str, theirs: &Theirs) -> Vec<Value> {
    let Theirs { vm, image, volume } = theirs;
    // A snapshot or an operation cannot be created without a guest, so these requests name them through the VM.
    let of_vm = format!("{vm}@moment");
    match call {
        "ImageService/GetImage"
        | "ImageService/DeleteImage"
        | "ImageService/UpdateImage"
        | "ImageService/ReplicateImage" => vec![json!({"image": image})],
        "LayerService/ReadLayerIndex" => vec![json!({"layer": image})],
        "ImageService/CommitImage" => vec![json!({"name": "mine", "snapshot": of_vm})],
        "VmService/CreateVm" => vec![
            json!({"name": "mine", "image": image}),
            json!({"name": "more", "image": "own", "volumes": [{"path": "/data", "volume": volume}]}),
        ],
        "VolumeContentService/CopyIn" | "VolumeContentService/CopyOut" => {
            vec![json!({"start": {"vm": volume, "path": "L3RtcA=="}})]
        }
        _ if call.starts_with("VolumeContentService/") => {
            vec![json!({"volume": volume, "path": "/file"})]
        }
        _ if call.starts_with("ScreenService/") => vec![json!({"vm": vm})],
        _ if call.starts_with("VolumeService/") => vec![json!({"volume": volume})],
        "VmService/SetVmPower" => (1..=6)
            .map(|action| json!({"vm": vm, "action": action}))
            .collect(),
        "VmService/WaitVm" => (1..=4)
            .map(|until| json!({"vm": vm, "until": until, "port": 80}))
            .collect(),
        "VmService/DeleteVm" => vec![json!({"vm": vm, "force": true})],
        "VmService/ResetVm" => vec![
            json!({"vm": vm, "snapshot": "moment"}),
            json!({"vm": "mine", "snapshot": of_vm}),
        ],
        // The group was created with Ann's VM and has the VM's id.
        "VmService/GetGroup" => vec![json!({"group": vm})],
        "VmService/ForkGroup" => vec![json!({"group": vm, "count": 1})],
        "VmService/DeleteGroup" => vec![json!({"group": vm, "force": true})],
        "VmService/Fork" => vec![
            json!({"source": vm, "count": 1}),
            json!({"source": vm, "count": 1, "secrets": {"k": "c2VjcmV0"}}),
            json!({"source": of_vm, "count": 1}),
        ],
        "SnapshotService/CreateSnapshot" => vec![json!({"vm": vm, "name": "mine"})],
        "SnapshotService/TagSnapshot" => vec![json!({"snapshot": of_vm, "name": "mine"})],
        "SnapshotService/GetSnapshot"
        | "SnapshotService/WarmSnapshot"
        | "SnapshotService/ReplicateSnapshot"
        | "SnapshotService/DeleteSnapshot" => vec![json!({"snapshot": of_vm})],
        "GuestService/Exec" => vec![json!({"start": {"vm": vm, "argv": ["dHJ1ZQ=="]}})],
        "GuestService/Forward" => vec![
            json!({"start": {"vm": vm, "port": 80}}),
            json!({"start": {"vm": vm, "sandbox": true}}),
        ],
        "GuestService/CopyIn" | "GuestService/CopyOut" => {
            vec![json!({"start": {"vm": vm, "path": "L3RtcA=="}})]
        }
        "OperationService/GetOperation" | "OperationService/CancelOperation" => {
            vec![json!({"operation": vm})]
        }
        "OwnerService/Share" => vec![
            json!({"vm": vm, "everyone": true}),
            json!({"image": image, "owner": "bob"}),
            json!({"volume": volume, "owner": "bob", "writable": true}),
            json!({"snapshot": of_vm, "owner": "bob", "stop": true}),
        ],
        "LeaseService/SetLock" | "LeaseService/RenewLease" | "LeaseService/EndLease" => {
            vec![json!({"lease": vm})]
        }
        "LeaseService/SetKeep" => vec![
            json!({"vm": vm, "keep": {"ttlMs": 1000}}),
            json!({"snapshot": of_vm, "keep": {"ttlMs": 1000}}),
        ],
        "MapService/StartMap" => vec![
            json!({"source": vm, "count": 1, "argv": ["dHJ1ZQ=="]}),
            json!({"source": of_vm, "count": 1, "argv": ["dHJ1ZQ=="]}),
        ],
        "MapService/GetMap"
        | "MapService/ReadMap"
        | "MapService/CancelMap"
        | "MapService/DeleteMap" => vec![json!({"map": vm})],
        "GatewayService/SetServing" => vec![json!({"vm": vm, "expose": 80})],
        "EgressService/SetEgress" => vec![json!({"vm": vm, "policy": {"scope": 1}})],
        "EgressService/DeleteSecret" => vec![json!({"name": vm})],
        "TemplateService/TagTemplate" => {
            vec![json!({"snapshot": of_vm, "template": "t", "tags": ["v1"]})]
        }
        "ArchiveService/ExportSnapshot" => vec![json!({"snapshot": of_vm})],
        "ArchiveService/PushSnapshot" => {
            vec![json!({"snapshot": of_vm, "reference": "127.0.0.1:1/a:b"})]
        }
        "HistoryService/GetHistory" | "HistoryService/SetCheckpoints" | "HistoryService/Bisect" => {
            vec![
                json!({"source": vm}),
                json!({"source": of_vm}),
                json!({"source": format!("{vm}~0")}),
            ]
        }
        "HistoryService/Undo" => vec![json!({"vm": vm}), json!({"vm": "mine", "snapshot": of_vm})],
        "HistoryService/Diff" => vec![json!({"after": vm}), json!({"before": vm, "after": "mine"})],
        "HistoryService/OpenChanges" => vec![
            json!({"changes": {"source": vm, "path": "/"}}),
            json!({"changes": {"source": "mine", "path": "/", "since": of_vm}}),
            json!({"changes": {"source": "mine", "path": "/"}, "targetVm": vm}),
        ],
        "HistoryService/Apply" => vec![
            json!({"changes": {"source": vm, "path": "/"}, "vm": "mine", "path": "/"}),
            json!({"changes": {"source": "mine", "path": "/"}, "vm": vm, "path": "/"}),
        ],
        "TemplateService/DeleteTemplate" => vec![json!({"template": vm})],
        "TemplateService/UploadArchive"
        | "TemplateService/StartBuild"
        | "TemplateService/ReadBuild"
        | "TemplateService/CancelBuild" => vec![json!({"build": vm})],
        "OwnerService/GetQuota" => vec![json!({"owner": "ann"})],
        _ => vec![json!({"vm": vm})],
    }
}

#[tokio::test]
async fn objects_of_other_owners_look_nonexistent_in_every_call() -> anyhow::Result<()> {
    let (world, theirs) = tokio::task::spawn_blocking(|| -> anyhow::Result<_> {
        let world = World::start()?;
        let theirs = anns(&world)?;
        // Give Bob own objects, so that only the name of Ann's object is wrong in a request with two names.
        world.import("bob", "own")?;
        world
            .run_as("bob", &["vm", "create", "mine", "--image", "own"])?
            .success()?;
        world.cluster.wait_vm(1, "bob/mine", "failed")?;
        Ok((world, theirs))
    })
    .await??;
    let node = world.cluster.node(1);
    let bob = channels::as_user(node, &world.users.certs("bob"))?;
    let pool = DescriptorPool::decode(proto::FILE_DESCRIPTOR_SET)?;
    let methods: Vec<MethodDescriptor> = pool
        .services()
        .filter(|service| service.full_name().starts_with("forkypig.v1."))
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .collect();
    let (mut problems, mut seen, mut count) = (Vec::new(), BTreeSet::new(), 0);
    let before = world.digest()?;
    for method in &methods {
        let (service, name) = (method.parent_service(), method.name());
        let short = format!("{}/{name}", service.name());
        let nameless = NAMELESS.iter().find(|one| short.starts_with(**one));
        if let Some(nameless) = nameless {
            seen.insert(*nameless);
            continue;
        }
        let path = format!("{}/{name}", service.full_name());
        let messages = naming(&short, &theirs);
        for message in &messages {
            // Repeat each request with ids that never existed. The answers must be the same.
            let text = message.to_string();
            let nothing = theirs.replace_ids(&text);
            let mut said = Vec::new();
            for text in [&text, &nothing] {
                let json: Value = serde_json::from_str(text)?;
                let message = DynamicMessage::deserialize(method.input(), json)?;
                let status = call(&bob, &path, message.encode_to_vec())
                    .await
                    .with_context(|| format!("{short}: {text}"))?;
                count += 1;
                if status.code() != Code::NotFound {
                    problems.push(format!("{short}: {text}: {status:?}"));
                }
                said.push(theirs.replace_ids(status.message()));
            }
            if said[0] != said[1] {
                problems.push(format!("{short}: {said:?}"));
            }
        }
        let lines = world.audited("bob", &path, "not-found")?;
        if lines != 2 * messages.len() {
            problems.push(format!("{short}: {lines} lines in the audit log"));
        }
    }
    ensure!(
        problems.is_empty(),
        "wrong answers:\n{}",
        problems.join("\n")
    );
    ensure!(count > 60, "only {count} calls were made");
    let unknown: Vec<_> = NAMELESS.iter().filter(|one| !seen.contains(*one)).collect();
    ensure!(
        unknown.is_empty(),
        "NAMELESS lists methods that do not exist: {unknown:?}"
    );
    // Refused requests are remembered by their ids, but create nothing.
    let after = world.local(&["status"])?;
    for (what, number) in [("vms", 2), ("images", 2), ("snapshots", 0)] {
        ensure!(after[what] == number, "{what}: {after}");
    }
    for name in ["vm", "image", "op", "snapshot"] {
        let hidden = world.local(&[name, "ls"])?;
        ensure!(!hidden.to_string().contains("moment"), "{hidden}");
    }
    // Reads do not change the state's digest. Retry, because a node may report the status of a VM in between.
    wait_for("reads that leave the digest unchanged", TIMEOUT, || {
        let looked = world.digest()?;
        for args in [["vm", "show", "ann/web"], ["image", "show", "ann/none"]] {
            world.run_as("vic", &args)?.refused(&["there is no"])?;
        }
        Ok((world.digest()? == looked && looked != before).then_some(()))
    })
}

#[test]
fn owners_see_their_own_and_shared_objects() -> anyhow::Result<()> {
    let world = World::start()?;
    let theirs = anns(&world)?;
    // Bob uses the same names as Ann.
    world.import("bob", "none")?;
    world
        .run_as("bob", &["vm", "create", "web", "--image", "none"])?
        .success()?;
    world.cluster.wait_vm(1, "bob/web", "failed")?;
    let own = world.json_as("bob", &["vm", "show", "web"])?;
    assert_eq!(
        (&own["owner"], own["id"] == theirs.vm.as_str()),
        (&json!("bob"), false)
    );
    assert_eq!(world.listed("bob", "vm")?, ["web"]);
    assert_eq!(world.listed("vic", "vm")?, ["web"]);
    assert_eq!(
        world.json_as("al", &["vm", "show", "web"])?["id"],
        theirs.vm.as_str()
    );
    assert_eq!(world.json_as("bob", &["status"])?["vms"], 1);
    assert_eq!(world.json_as("bob", &["node", "ls"])?["items"][0]["vms"], 1);
    assert_eq!(world.local(&["node", "ls"])?["items"][0]["vms"], 2);
    // An administrator must name the owner if a name is ambiguous, and sees the owner of each object.
    let node = world.cluster.node(1);
    node.fp(&["vm", "show", "web"])?
        .refused(&["ann/web", "bob/web"])?;
    node.fp(&["tree", "web"])?.refused(&["ann/web, bob/web"])?;
    assert_eq!(world.local(&["tree", "ann/web"])?["id"], theirs.vm.as_str());
    let table = node.fp(&["vm", "ls"])?.out;
    assert!(table.starts_with("NAME  OWNER  STATE"), "{table}");
    let table = world.run_as("bob", &["vm", "ls"])?.out;
    assert!(table.starts_with("NAME  STATE"), "{table}");
    // Only administrators create objects for others.
    let make = ["vm", "create", "more", "--image", "none", "--owner"];
    world
        .run_as("bob", &[&make[..], &["ann"]].concat())?
        .refused(&["only administrators"])?;
    let made = world.local(&[&make[..], &["ann"]].concat())?;
    assert_eq!(
        (&made["owner"], &made["image"]),
        (&json!("ann"), &json!("none"))
    );

    // Sharing allows others to use an object, but not to change it.
    world
        .run_as("bob", &["vm", "create", "theirs", "--image", "ann/none"])?
        .refused(&["there is no image \"ann/none\""])?;
    let share = ["share", "image", "none", "--with", "everyone"];
    world.run_as("ann", &share)?.success()?;
    let shown = world.json_as("bob", &["image", "show", "ann/none"])?;
    assert_eq!(
        (&shown["owner"], shown["sharing"].is_null()),
        (&json!("ann"), true)
    );
    let made = ["vm", "create", "theirs", "--image", "ann/none"];
    let made = world.json_as("bob", &made)?;
    assert_eq!(
        (&made["owner"], &made["image"]),
        (&json!("bob"), &json!("ann/none"))
    );
    world
        .run_as("bob", &["image", "rm", "ann/none"])?
        .refused(&["belongs to another owner"])?;
    world
        .run_as("ann", &["image", "rm", "none"])?
        .refused(&["1 of other owners", "VM web"])?;
    world
        .run_as("ann", &["share", "vm", "web", "--with", "bob"])?
        .success()?;
    assert_eq!(world.listed("bob", "vm")?, ["theirs", "web", "web"]);
    for show in [&["vm", "show", "web"][..], &["tree", "web"]] {
        assert_eq!(world.json_as("bob", show)?["owner"], "bob");
    }
    for change in [
        &["vm", "rm", "ann/web", "--force"][..],
        &["vm", "start", "ann/web"],
        &["vm", "reset", "ann/web", "--to", "x"],
        &["vm", "suspend", "ann/web"],
        &["share", "vm", "ann/web", "--with", "everyone"],
    ] {
        world
            .run_as("bob", change)?
            .refused(&["belongs to another owner"])?;
    }
    let path = "forkypig.v1.VmService/DeleteVm";
    assert_eq!(world.audited("bob", path, "permission-denied")?, 1);
    let stop = ["share", "image", "none", "--with", "everyone", "--stop"];
    world.run_as("ann", &stop)?.success()?;
    // The VM that was made from the image stays, and no longer shows the image's name.
    assert_eq!(
        world.json_as("bob", &["vm", "show", "theirs"])?["image"],
        ""
    );
    Ok(())
}

#[test]
fn a_quota_limits_an_owner() -> anyhow::Result<()> {
    let world = World::start()?;
    anns(&world)?;
    let node = world.cluster.node(1);
    let set = ["quota", "set", "ann", "--vms", "1", "--memory", "1G"];
    world
        .run_as("ann", &set)?
        .refused(&["needs the role admin"])?;
    let quota = world.local(&set)?;
    assert_eq!(
        (&quota["quota"]["vms"], &quota["used"]["vms"]),
        (&json!(1), &json!(1))
    );
    let create = ["vm", "create", "more", "--image", "none"];
    world
        .run_as("ann", &create)?
        .refused(&["1 of 1 VMs are used, and 1 more asked for"])?;
    // The quota also applies when an administrator creates the VM.
    node.fp(&[&create[..], &["--owner", "ann"]].concat())?
        .refused(&["1 of 1 VMs are used"])?;
    let own = world.json_as("al", &["quota", "show"])?;
    assert_eq!(
        (&own["owner"], &own["quota"]["memoryBytes"]),
        (&json!("ann"), &json!(1 << 30))
    );
    world
        .run_as("bob", &["quota", "show", "ann"])?
        .refused(&["there is no"])?;
    let listed = world.json_as("bob", &["quota", "ls"])?;
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(1));
    assert_eq!(listed["items"][0]["owner"], "bob");
    let space = world.local(&["quota", "set", "ann", "--snapshot-space", "2G"])?;
    assert_eq!(space["quota"]["snapshotBytes"], 2u64 << 30);
    assert_eq!(space["quota"]["vms"], 1);
    world.local(&["quota", "rm", "ann"])?;
    world.run_as("ann", &create)?.success()?;
    Ok(())
}

#[test]
fn a_quota_is_exact_for_concurrent_requests() -> anyhow::Result<()> {
    let world = World::start()?;
    anns(&world)?;
    world.local(&["quota", "set", "ann", "--vms", "4"])?;
    let made = thread::scope(|scope| {
        let asking: Vec<_> = (0..8)
            .map(|number| {
                let (world, name) = (&world, format!("more-{number}"));
                // Two users of the same owner, and an administrator on the owner's behalf.
                scope.spawn(move || match number % 3 {
                    0 => world.run_as("ann", &["vm", "create", &name, "--image", "none"]),
                    1 => world.run_as("al", &["vm", "create", &name, "--image", "none"]),
                    _ => {
                        let create = ["vm", "create", &name, "--image", "none", "--owner", "ann"];
                        world.cluster.node(1).fp(&create)
                    }
                })
            })
            .collect();
        asking.into_iter().map(|one| one.join()).collect::<Vec<_>>()
    });
    let mut count = 0;
    for answer in made {
        let answer = answer.map_err(|_| anyhow::anyhow!("a client panicked"))??;
        match answer.success() {
            Ok(()) => count += 1,
            Err(_) => answer.refused(&["4 of 4 VMs are used"])?,
        }
    }
    assert_eq!(count, 3);
    assert_eq!(world.listed("ann", "vm")?.len(), 4);
    Ok(())
}
