//! Who may do what with volumes, sizes and rate limits. The VMs fail, because their image has no real kernel.

use std::fs;

use harness::{cluster::Cluster, fpagent::Answer, users::Users};
use serde_json::{Value, json};

/// An agent with the public image `none`. Ann and Bob are operators, Vic is Ann's viewer, and Ada is an administrator.
struct World {
    cluster: Cluster,
    users: Users,
}

impl World {
    fn start() -> anyhow::Result<Self> {
        let cluster = Cluster::start(1)?;
        let users = [
            ("ann", "operator", "ann"),
            ("bob", "operator", "bob"),
            ("vic", "viewer", "ann"),
            ("ada", "admin", "ada"),
        ];
        let users = Users::of(&cluster, &users)?;
        let kernel = cluster.folder().join("kernel");
        fs::write(&kernel, b"\x7fELF and nothing else")?;

        let world = Self { cluster, users };
        world.json(
            "ada",
            &format!("image import none --kernel {}", kernel.display()),
        )?;
        world.json("ada", "share image none --with everyone")?;
        Ok(world)
    }

    fn run(&self, user: &str, line: &str) -> anyhow::Result<Answer> {
        self.users
            .run(self.cluster.node(1), user, &Vec::from_iter(line.split(' ')))
    }

    fn json(&self, user: &str, line: &str) -> anyhow::Result<Value> {
        self.users
            .json(self.cluster.node(1), user, &Vec::from_iter(line.split(' ')))
    }

    fn refused(&self, user: &str, line: &str, words: &str) -> anyhow::Result<()> {
        self.run(user, line)?.refused(&[words])
    }
}

#[test]
fn a_shared_volume_is_read_only_until_its_owner_allows_more() -> anyhow::Result<()> {
    let world = World::start()?;
    world.json("ann", "volume create data")?;
    let mount = "vm create web --image none --volume /data=ann/data";
    let upload = format!(
        "cp {} volume@ann/data:/",
        world.cluster.folder().join("kernel").display()
    );

    assert_eq!(world.json("bob", "volume ls")?["items"], json!([]));
    world.refused("bob", mount, "there is no volume")?;
    world.refused("ada", mount, "not shared with ada")?;
    world.refused("vic", "volume rm data", "needs the role operator")?;

    world.json("ann", "share volume data --with bob")?;
    let shown = world.json("bob", "volume show ann/data")?;
    assert!(
        shown["readOnly"] == true && shown["sharing"].is_null(),
        "{shown}"
    );
    world.refused("bob", mount, "read-only for owner bob")?;
    world.refused("bob", &upload, "read")?;

    world.json("ann", "share volume data --with bob --writable")?;
    world.run("bob", &upload)?.success()?;
    assert_eq!(
        world.json("bob", mount)?["volumes"][0]["volume"],
        "ann/data"
    );
    for change in [
        "volume rm ann/data --force",
        "volume resize ann/data --size 1T",
        "share volume ann/data --with everyone",
    ] {
        world.refused("bob", change, "belongs to another owner")?;
    }

    // Ann learns that the volume is in use, but not the name of Bob's VM.
    let shown = world.json("ann", "volume show data")?;
    assert!(
        shown["vmCount"] == 1 && shown["vms"] == json!([]),
        "{shown}"
    );
    world.refused("ann", "volume rm data", "1 of other owners")?;

    world.json("ann", "unshare volume data --with bob")?;
    let vm = world.json("bob", "vm show web")?;
    assert_eq!(vm["volumes"][0]["volume"], "");
    assert!(
        vm["warnings"]
            .to_string()
            .contains("/data is no longer shared"),
        "{vm}"
    );

    let audit = fs::read_to_string(world.cluster.node(1).data.join("audit.log"))?;
    for about in [
        "volume data, shared with bob, writable",
        "VM web, volume ann/data",
    ] {
        assert!(audit.contains(about), "no {about:?} in {audit}");
    }
    Ok(())
}

#[test]
fn only_administrators_offer_and_see_folders_of_a_host() -> anyhow::Result<()> {
    let world = World::start()?;
    let folder = tempfile::tempdir()?;
    fs::set_permissions(
        folder.path(),
        std::os::unix::fs::PermissionsExt::from_mode(0o755),
    )?;
    fs::write(folder.path().join("weights"), "kept")?;
    let path = folder.path().display().to_string();
    let create = format!("volume create models --owner ann --read-only --host-path {path}");

    world.refused("ann", &create, "only administrators")?;
    world.refused("ada", &format!("{create}/missing"), "missing")?;
    assert_eq!(world.json("ada", &create)?["hostPath"], path);

    assert_eq!(world.json("ann", "volume show models")?["hostPath"], "");
    world.refused(
        "ann",
        "vm create web --image none --volume /m=models",
        "read-only",
    )?;

    world.run("ann", "volume rm models")?.success()?;
    assert_eq!(fs::read_to_string(folder.path().join("weights"))?, "kept");
    Ok(())
}

#[test]
fn a_quota_limits_volumes_sizes_and_rates() -> anyhow::Result<()> {
    let world = World::start()?;
    world.json(
        "ada",
        "quota set ann --volumes 1 --volume-space 2G --memory 512M --disk-iops 500",
    )?;

    // The default size yields to the quota.
    world.json("ann", "volume create data")?;
    world.json("ann", "volume resize data --size 1G")?;
    world.refused("ann", "volume create more --size 1G", "1 of 1 volumes")?;
    world.refused("ann", "volume resize data --size 3G", "of volume space")?;

    // The present size counts, and not the maximum.
    world.json(
        "ann",
        "vm create web --image none --memory 256M --max-memory 4G",
    )?;
    world.cluster.wait_vm(1, "ann/web", "failed")?;
    world.refused("ann", "vm resize web --memory 8G", "the maximum is 4 GiB")?;
    world.refused("ann", "vm resize web --memory 1G", "256 MiB of 512 MiB")?;

    world.refused(
        "ann",
        "vm resize web --disk-iops 501",
        "the owner's limit is 500",
    )?;
    world.json("ann", "vm resize web --memory 512M --disk-iops none")?;
    assert_eq!(
        world.json("ann", "vm show web")?["rates"]["diskOperations"],
        500
    );

    let used = &world.json("ann", "quota show")?["used"];
    assert!(
        used["volumeBytes"] == 1 << 30 && used["memoryBytes"] == 512 << 20,
        "{used}"
    );
    Ok(())
}
